"""Metric naming and filtering, by the rules of go-metrics as Consul uses them."""

from collections.abc import Sequence

CODE_PREFIX = "consul"  # the prefix that the code uses for metrics that Consul also has


class MetricNames:
    """The mapping from internal metric names to exported ones.

    `prefix` replaces a leading `consul` in a name; names that start with `mesh` keep that prefix. For gauges,
    `hostname` is inserted after the prefix. `rules` is a list of name prefixes to export (`+consul.raft`) or to drop
    (`-consul.raft.apply`), and the longest matching prefix wins. A metric that matches no rule is exported if `default`
    is true.
    """

    def __init__(
        self, *, prefix: str = CODE_PREFIX, hostname: str = "", rules: Sequence[str] = (), default: bool = True
    ) -> None:
        self._prefix = prefix
        self._hostname = hostname
        self._known: dict[tuple[str, bool], str] = {}
        self.filter(rules, default=default)

    def filter(self, rules: Sequence[str], *, default: bool) -> None:
        """Set which metrics are exported: `rules` is a list of name prefixes to export (`+name`) or drop (`-name`).

        A metric that matches no rule is exported if `default` is true.
        """
        # If a prefix is both allowed and blocked, blocking wins.
        self._rules = {rule[1:]: True for rule in rules if rule[0] == "+"}
        self._rules |= {rule[1:]: False for rule in rules if rule[0] == "-"}
        self._default = default
        self._known.clear()

    def shown(self, name: str, *, is_gauge: bool = False) -> str:
        """Return the exported name, or "" if the metric is filtered out."""
        found = self._known.get((name, is_gauge))
        if found is None:
            found = self._known[name, is_gauge] = self._find(name, is_gauge=is_gauge)
        return found

    def _find(self, name: str, *, is_gauge: bool) -> str:
        first, _, rest = name.partition(".")
        parts = self._prefix if first == CODE_PREFIX else first, self._hostname if is_gauge else "", rest
        full = ".".join(part for part in parts if part)
        longest = max((prefix for prefix in self._rules if full.startswith(prefix)), key=len, default=None)
        return full if (self._default if longest is None else self._rules[longest]) else ""
