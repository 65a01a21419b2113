"""Features that have no import path of their own at the top of the package."""
