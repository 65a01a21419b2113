"""Claims rows by lease: a claim writes a token and an expiry into each row, and renews the expiry while
handlers run.
"""
