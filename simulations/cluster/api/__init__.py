"""The HTTP API in a simulated cluster (`Options.api`): the product's routes and clients, and aiohttp, over connections in memory."""
