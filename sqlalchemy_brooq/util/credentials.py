"""Masking of the database password and the API token in messages."""

from __future__ import annotations

import os
import re
from typing import Final

_CREDENTIALS: Final = re.compile(r"(?<!\S)\S*@")
"""Matches a word up to its last "@". `_URL_PASSWORD` only runs on these, as it would be quadratic on other text."""
_URL_PASSWORD: Final = re.compile(r":(?!//[^\s:@]*@)(//[^\s:@]*:)?\S*@")
"""Matches the password in a URL, even in a malformed URL that lacks "//" or has "@" in the password."""
_PASSWORD_PARAMETER: Final = re.compile(r"\b((?:ssl)?password|passwd)=('[^']*'|[^\s&]+)", re.IGNORECASE)
_MIN_SECRET_LENGTH: Final = 6
"""The shortest value of an environment variable that is masked. Masking shorter ones would garble unrelated words."""


def mask_secrets(text: str) -> str:
    """Mask the passwords in *text*, and the values of ``DATABASE_URL`` and ``QUEUE_API_TOKEN``."""
    for name in ("DATABASE_URL", "QUEUE_API_TOKEN"):
        secret = os.environ.get(name, "").strip()
        if len(secret) >= _MIN_SECRET_LENGTH:
            text = text.replace(secret, f"<{name}>")
    text = _CREDENTIALS.sub(lambda word: _URL_PASSWORD.sub(r":\1***@", word[0]), text)
    return _PASSWORD_PARAMETER.sub(r"\1=***", text)
