"""The settings for normalising request paths that applications interpret in different ways, such as `//` or `%2F`."""

from typing import Final, Literal

import msgspec

from mesh.proxy_settings import EscapedSlashes

# A `..` segment with an escaped slash on either side.
HIDDEN_DOTS: Final = r"%(?:2F|5C)\.\.(?:$|[/;]|%2F|%5C)|/\.\.%(?:2F|5C)"


class PathPolicy(msgspec.Struct, frozen=True):
    """The handling of repeated slashes, escaped slashes and backslashes in request paths.

    `escaped_slashes` applies to `%2F` and `%5C`, like Envoy's path_with_escaped_slashes_action:

    - `keep` forwards them in upper case.
    - `reject` responds with 400.
    - `unescape` decodes them before dot segments are removed.
    - `redirect` responds with 307 and the unescaped path, so that the client requests the path that policy sees.

    A raw backslash is invalid, but some applications treat it as a slash. It is converted to a slash or rejected.

    With `rejects_hidden_dots`, a path such as `/public/..%2Fadmin` gets 400, because an application that unescapes it
    would leave the prefix that was routed.
    """

    merge_slashes: bool = False
    escaped_slashes: EscapedSlashes = "keep"
    backslashes: Literal["slash", "reject"] = "slash"
    rejects_hidden_dots: bool = False
