"""The catalogue of known bugs fits the sources; whether each is caught, `.ci/run mutants` tells."""

from tests.tools.mutants import ROOT, mutants


def test_every_mutant_matches_the_source_and_names_an_existing_test():
    for mutant in mutants():
        assert mutant.source() != (ROOT / mutant.file).read_text()
        path, _, name = mutant.test.partition("::")
        assert f"def {name}(" in (ROOT / path).read_text(), mutant.test


def test_every_bug_of_the_list_has_a_mutant():
    assert {mutant.bug for mutant in mutants()} == set(range(1, 23))
