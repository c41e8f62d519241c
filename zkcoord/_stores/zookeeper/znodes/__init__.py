"""Implements `zkcoord.znodes`."""
