"""Starts real servers, and gives tests a place and a client on each."""
