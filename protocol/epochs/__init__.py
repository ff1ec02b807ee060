"""The versioned storage formats of epochs: documents, packs, keys and their contents."""
