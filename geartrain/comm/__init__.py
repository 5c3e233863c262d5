"""Communication between workers: codecs, exchanges and collectives."""
