"""The messages of all versions of the till. A driver must quote or escape much of them."""

from streamfw import App

RECEIPT = b"\x89PNG\x00 '\\ %s $1 ?"
OPTIONS = {"key": "O'Neil\\ %s $1 ü", "headers": {"note": '100% "tea" {a,b} \'\\'}}

app = App(name="shop")
