"""Turns the name of a function into a linker's pattern that also fits other builds and architectures."""
import re

# A v0 name has a hash before each crate's name, and refers to its own earlier parts by their offsets. Hashes vary in length.
# A match inside an identifier does no harm: it only makes the pattern fit more.
V0_CRATE_HASH = re.compile(r"Cs[0-9A-Za-z]{8,11}_")
V0_BACK_REFERENCE = re.compile(r"B[0-9A-Za-z]{0,3}_")
# Link-time optimisation numbers the local functions that have equal names.
SUFFIX = re.compile(r"\..*")


def pattern_for(name: str) -> str:
    if not name.startswith("_R"):
        return name
    without_hashes = V0_CRATE_HASH.sub("*", SUFFIX.sub("", name))
    return re.sub(r"\*+", "*", V0_BACK_REFERENCE.sub("*", without_hashes) + "*")
