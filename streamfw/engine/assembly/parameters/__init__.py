"""Decides where each parameter of a handler gets its value.

A *hint* is an evaluated annotation.
"""
