"""Kubernetes' labels and label selectors in a converter's input."""

from collections.abc import Mapping
from itertools import product
from math import prod
from typing import Final, NamedTuple

from mesh.kubernetes.catalog import instance_labels
from mesh.migrate.conversion import Field, Unconvertible

Labels = dict[str, str]

ALTERNATIVES_MAX: Final = 64  # policies for one selector
# Mesh sets these labels of an instance itself, so a selector on them would not test the pod's.
_OWN_LABELS: Final = frozenset(instance_labels("namespace", "account", "pod", {})[0])


class Requirement(NamedTuple):
    """One condition of a label selector."""

    key: str
    operator: str
    values: tuple[str, ...]


class Selector(NamedTuple):
    """A Kubernetes label selector. Without requirements, it selects everything."""

    requirements: tuple[Requirement, ...] = ()

    def selects(self, labels: Mapping[str, str]) -> bool:
        """Return whether the labels meet every requirement."""
        return all(
            (labels.get(key) in values if operator.endswith("In") else key in labels) == (operator in ("In", "Exists"))
            for key, operator, values in self.requirements
        )

    def alternatives(self) -> tuple[list[Labels], bool]:
        """Return the `matchLabels` that together select at least the same pods, and whether they select no others."""
        choices: dict[str, list[str]] = {}
        listed = [one for one in self.requirements if one.operator == "In" and one.key not in _OWN_LABELS]
        for key, _operator, values in listed:
            choices[key] = [value for value in dict.fromkeys(values) if value in choices.get(key, values)]
        if prod(map(len, choices.values())) > ALTERNATIVES_MAX:
            return [{key: values[0] for key, values in choices.items() if len(values) == 1}], False
        found = [dict(zip(choices, values, strict=True)) for values in product(*choices.values())]
        return found, len(listed) == len(self.requirements)


def read_selector(given: Field) -> Selector:
    """Parse `matchLabels` and `matchExpressions`."""
    found = [Requirement(key, "In", (value,)) for key, value in text_map(given["matchLabels"]).items()]
    for one in given["matchExpressions"].items():
        operator = one["operator"].required().choice("In", "NotIn", "Exists", "DoesNotExist")
        values = tuple(value.text() for value in one["values"].items())
        if operator.endswith("In") and not values:
            raise Unconvertible(one, f"the operator {operator} requires values")
        found.append(Requirement(one["key"].required().text(), operator, values))
    for unknown in given.unread():
        raise Unconvertible(unknown, "unknown field; a selector has matchLabels and matchExpressions")
    return Selector(tuple(found))


def selectable(labels: Labels) -> Labels:
    """Return the labels of a pod that a policy can select."""
    return {key: value for key, value in labels.items() if key not in _OWN_LABELS}


def text_map(given: Field) -> dict[str, str]:
    """Return a map of strings, such as labels."""
    return {name: value.text() for name, value in given.members().items()}
