"""The links from a job's page to other tools, such as a log search."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final
from urllib.parse import quote

from sqlalchemy_brooq.admin.jobs import JobView
from sqlalchemy_brooq.errors import ConfigError
from sqlalchemy_brooq.util import short_repr

_FIELDS: Final = ("id", "topic")
# Not str.format(), because the URLs of log tools often contain JSON.
_PLACEHOLDER: Final = re.compile(r"\{(\w*)\}")
_HTTP_URL: Final = re.compile(r"https?://[^\s/?#{}\\]+([/?#].*)?", re.IGNORECASE)
"""A placeholder in the host would let a job choose where its link leads."""


class JobLinks:
    """URL templates by label.

    Raises:
        ConfigError: A label or a URL is invalid.
    """

    def __init__(self, templates: Mapping[str, str]) -> None:
        if not isinstance(templates, Mapping):
            raise ConfigError([f"job_links must be a mapping of labels to URLs, got {short_repr(templates)}"])
        problems = {label: _find_problem(label, url) for label, url in templates.items()}
        if messages := [f"job_links[{label!r}]: {problem}" for label, problem in problems.items() if problem]:
            raise ConfigError(messages)
        self._templates = dict(templates)

    def render(self, job: JobView) -> dict[str, str]:
        """Return the URLs of *job* by label."""

        def fill(placeholder: re.Match[str]) -> str:
            return quote(str(getattr(job, placeholder[1])), safe="")

        return {label: _PLACEHOLDER.sub(fill, url) for label, url in self._templates.items()}


def _find_problem(label: object, url: object) -> str | None:
    if not isinstance(label, str) or not label.strip():
        return "the label must be a string that is not empty"
    if not isinstance(url, str) or not _HTTP_URL.fullmatch(url):
        return f"the URL must begin with http:// or https:// and a fixed host, got {short_repr(url)}"
    for name in _PLACEHOLDER.findall(url):
        if name not in _FIELDS:
            return f"unknown placeholder {{{name}}}; use {{id}} or {{topic}}"
    return None
