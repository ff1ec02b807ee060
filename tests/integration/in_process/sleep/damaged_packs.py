"""Corrupts the packs of a store."""


def damage(store, word):
    for key in list(store.list("packs/")):
        store.replace(key, store.get(key, size_max=1 << 20).replace(word, word.upper()))
