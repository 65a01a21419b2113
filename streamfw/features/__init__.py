"""Features that have no import path of their own. Inbox, outbox and jobs stand at the top of the package."""
