"""Error pages: a gateway's own error responses show their status, and only the access log has their cause."""

from http import HTTPStatus
from typing import Final

import msgspec

STATUS_OPERATOR: Final = "%RESPONSE_CODE%"
HTML: Final = "text/html; charset=utf-8"
# The details of responses whose body an operator or an authorization provider has chosen.
KEPT_DETAILS: Final = ("direct_response", "ext_authz_denied")

_PHRASES: Final = {one.value: one.phrase for one in HTTPStatus}


class ErrorPages(msgspec.Struct, frozen=True):
    """The body of errors. Clients that accept HTML get `html` if it is set, with the status for `%RESPONSE_CODE%`."""

    html: str = ""

    def describe(self) -> str:
        """Describe the setting for `mesh explain`."""
        return "errors show the error page" if self.html else "errors show only their status"

    def page(self, status: int) -> str:
        """Return the HTML for a status."""
        return self.html.replace(STATUS_OPERATOR, str(status))


def status_text(status: int) -> str:
    """Return the plain body for a status, such as `404 Not Found`."""
    return f"{status} {_PHRASES.get(status, 'Error')}"
