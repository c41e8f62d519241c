"""Breaks things at a chosen moment: proxies that cut or delay, signals, and a disk that loses power."""
