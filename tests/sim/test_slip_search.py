"""No slip in an example file is ignored silently. SLIPS=20000 runs the long form of the job `sim-slips`."""

import os
import random

from tests.sim.slip_search import examples, reader_of, silent_part, slips

COUNT = int(os.environ.get("SLIPS", "200"))
SLIPS_PER_EXAMPLE = 10  # in the short form, which reads only some of the examples


def test_no_slip_is_ignored_silently(tmp_path):
    rng, documents = random.Random(os.environ.get("TEST_SEED", "1")), list(examples())
    chosen = rng.sample(documents, min(len(documents), COUNT // SLIPS_PER_EXAMPLE))
    cases = [(example, text) for example in chosen if reader_of(example, tmp_path) for text in slips(example)]
    parts = ((example.place, silent_part(example, text, tmp_path), text) for example, text in rng.sample(cases, COUNT))
    silent = [f"{place}: {part}\n{text}" for place, part, text in parts if part]
    assert not silent, "\n".join(silent[:10])
