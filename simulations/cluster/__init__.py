"""A cluster of production participants and coordinators, with their asyncio drivers, in the simulated world.

Everything below the drivers is simulated: the event loop, threads, sockets, clocks, the transport, the store and the
replicated log.
"""
