"""Redaction of secrets for callers who may read an object but not write it."""

from msgspec.structs import replace

from mesh.acl.authorizer import AclAuthorizer
from mesh.model.check import Check
from mesh.model.security.acl import AclAuthMethod, AclRow, AclToken
from mesh.model.urls import shown_url

HIDDEN = "<hidden>"
_SECRET_KEYS = ("oidcclientsecret", "serviceaccountjwt")  # of an auth method's Config


def redact_secrets(row: AclRow) -> AclRow:
    """Return the ACL object with its secrets redacted, for a caller with acl:read but not acl:write."""
    if isinstance(row, AclToken):
        return replace(row, secret=HIDDEN)
    if isinstance(row, AclAuthMethod) and (keys := [key for key in row.config if key.lower() in _SECRET_KEYS]):
        return replace(row, config=row.config | dict.fromkeys(keys, HIDDEN))
    return row


def shown_check(authorizer: AclAuthorizer, check: Check) -> Check:
    """Return the health check with the header values, body and URL's credentials in its definition redacted.

    Nothing is redacted for a caller that may write the check's node or service, such as an external monitor. If nothing
    is redacted, return `check` itself.
    """
    definition = check.definition
    if definition is None or not (
        definition.header or definition.body or shown_url(definition.http) != definition.http
    ):
        return check
    if authorizer.unrecorded.allows("node", "write", check.node):
        return check
    if check.service_id and authorizer.unrecorded.allows("service", "write", check.service_name):
        return check
    url = shown_url(definition.http)
    shown = replace(
        definition, http=url, header=dict.fromkeys(definition.header, (HIDDEN,)), body=definition.body and HIDDEN
    )
    return replace(check, definition=shown, output=check.output.replace(definition.http, url))
