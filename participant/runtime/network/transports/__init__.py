"""Transports carry frames between participants, without looking into them."""
