"""Finds mistakes in declarations, and describes how to correct them.

A *rule* is an entry of ``on_error=``, which maps a type of exception to an outcome or to a function.
"""
