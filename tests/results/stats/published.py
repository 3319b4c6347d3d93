"""Published final losses with three seeds each, by schedule, number of workers and targets per parameter."""

SEEDS = (42, 43, 44)


def _runs(losses):
    return dict(zip(SEEDS, losses, strict=True))


COSINE = {
    "sync 20": _runs((3.549578, 3.553215, 3.546660)),
    "4 workers 20": _runs((3.575751, 3.568874, 3.566282)),
    "8 workers 20": _runs((3.589170, 3.583617, 3.583980)),
    "sync 40": _runs((3.431204, 3.425515, 3.432917)),
    "4 workers 40": _runs((3.443109, 3.441346, 3.439528)),
    "8 workers 40": _runs((3.443384, 3.449872, 3.449098)),
    "sync 80": _runs((3.345495, 3.351315, 3.345457)),
    "4 workers 80": _runs((3.349651, 3.347403, 3.356420)),
    "8 workers 80": _runs((3.355292, 3.353393, 3.357368)),
}
WSD = {
    "sync 20": _runs((3.554496, 3.557063, 3.558537)),
    "sync 40": _runs((3.449233, 3.455122, 3.454046)),
    "sync 80": _runs((3.371352, 3.377329, 3.375628)),
    "sync 120": _runs((3.335878, 3.342626, 3.338987)),
    "sync 160": _runs((3.313441, 3.320976, 3.316855)),
    "8 workers 20": _runs((3.588106, 3.595978, 3.595300)),
    "8 workers 40": _runs((3.473567, 3.478940, 3.476338)),
    "8 workers 80": _runs((3.390154, 3.399178, 3.396629)),
    "8 workers 120": _runs((3.351924, 3.359697, 3.357420)),
    "8 workers 160": _runs((3.328283, 3.335330, 3.333172)),
}
