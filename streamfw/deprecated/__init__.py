"""Names of earlier releases. Each one works, and warns with its new form.

`imports` has moved modules and names, `members` renamed methods and arguments. `streamfw.contracts.legacy_brokers`
has the old methods and flags of brokers, and `streamfw.app.deprecated` those of the app.
"""

import warnings


def warn(old: str, new: str, stacklevel: int = 3) -> None:
    """Warn at the line that called the caller."""
    warnings.warn(f"{old} is deprecated: use {new}", DeprecationWarning, stacklevel=stacklevel)
