"""Guesses the encoding of a text. Responses are read by the guess. A file is refused, with the guess as the remedy."""

import codecs
import itertools
import re
from collections.abc import Sequence

from collect_node._plugin.remedies import SetOption

WESTERN = "cp1252"
_LATIN = (WESTERN, "cp1250", "iso-8859-2", "cp1254", "cp1257")
_EAST_ASIAN = ("gb18030", "big5", "cp932", "euc-jp", "cp949")
_CANDIDATES = (*_LATIN, *_EAST_ASIAN, "cp1251", "koi8-r", "iso-8859-5", "cp866", "cp1253", "cp1255", "cp1256", "cp874")
_USUAL_NAMES = {"big5hkscs": "big5", "euc_jis_2004": "euc-jp", "iso8859-2": "iso-8859-2", "iso8859-5": "iso-8859-5"}
"""The names that messages use, by those of chardet."""
_WESTERN_WEIGHT = 1.6
"""Windows-1252 is the most common candidate. Without a weight, a list of Western names often passes as Windows-1250."""
_WESTERN_WEIGHT_OF_ONE_CHARACTER = 2.5
"""A single special character says less against it. With a lower weight, "José" passes as Windows-1250."""
_BYTES_PER_INVALID = 10
"""A text with more invalid bytes than one in so many is not damaged, but has another encoding."""
_CONTEXT = rb'[^\0-\x1f"<>\x80-\xff]{0,40}+'
_PASSAGE = re.compile(rb"%b(?>[\x80-\xff]%b)++" % (_CONTEXT, _CONTEXT))
"""Bytes beyond ASCII with the words around them. It has no markup, because chardet would believe a label there."""
_SAMPLE_PASSAGES = 200
_SAMPLE_BYTES = 8192

_COMMON_PAIRS = {
    "cp949": rb"[\xa1\xb0-\xc8][\xa1-\xfe]",
    "gb18030": rb"[\xa1\xa3\xb0-\xd7][\xa1-\xfe]",
    "cp932": rb"[\x81-\x83\x88-\x97].",
    "euc-jp": rb"[\xa1\xa4\xa5\xb0-\xcf][\xa1-\xfe]",
    "big5": rb"[\xa1\xa4-\xc6].",
}
"""Each standard has its punctuation and its common characters in a range of their own."""
_MIN_FAULTY_SCORE = 0.55
_MIN_CHANCE_SCORE = 0.7
"""Higher than `_MIN_FAULTY_SCORE`, because half of the Cyrillic letters of UTF-8 are common characters of GBK."""
_INVALID_PENALTY = 3
"""An invalid byte speaks against an encoding more than a rare character does."""
_FEW_LINES = 3
REAL_UTF8 = re.compile("[\u0800-\U0010ffff]|[\u0370-\u07ff]{4}|[A-Za-z][\xc0-\u024f]|[\xc0-\u024f][a-z]")
"""What other encodings seldom give by chance: a character of three bytes, a word, or an accent in a Latin word."""


def is_decodable(text: bytes, encoding: str) -> bool:
    try:
        text.decode(encoding)
    except UnicodeDecodeError:
        return False
    return True


def decodes_by_chance(encoding: str, decoded: Sequence[bytes], faulty: Sequence[bytes]) -> bool:
    """Check whether the lines of a file that decode are in the same other encoding as those that do not.

    Args:
        encoding: The encoding in which the file is read.
        decoded: Lines with bytes beyond ASCII that decode.
        faulty: Lines that do not.

    """
    if not (decoded and faulty):
        return False
    if encoding != "utf-8":
        return all(is_decodable(line, "utf-8") for line in (*faulty, *decoded))

    real_lines = sum(bool(REAL_UTF8.search(line.decode())) for line in decoded)
    if 2 * real_lines > len(decoded):
        return False

    decoded_text = _take_sample(b"\n".join(decoded))
    faulty_text = _take_sample(b"\n".join(faulty))
    if _is_mostly_utf8(faulty_text):  # such as lines that were cut within a character
        return False
    if len(faulty) > max(len(decoded), _FEW_LINES):
        return True

    # In an East Asian encoding, most lines may decode if a column has few values, such as the words for man and woman.
    # chardet cannot name the encoding of so few characters.
    return any(
        _score_pairs(faulty_text, other) >= _MIN_FAULTY_SCORE and _score_pairs(decoded_text, other) >= _MIN_CHANCE_SCORE
        for other in _EAST_ASIAN
    )


def _score_pairs(text: bytes, encoding: str) -> float:
    """Return the share of the characters beyond ASCII that are common ones of this East Asian encoding."""
    special = _list_special_characters(text, encoding)
    pairs = (character.encode(encoding, "replace") for character in special)
    common = sum(bool(re.fullmatch(_COMMON_PAIRS[encoding], pair)) for pair in pairs)
    return (common - _INVALID_PENALTY * special.count("\ufffd")) / len(special)


def explain_undecodable(encoding: str, sample: bytes) -> str:
    """Say that a text is not in this encoding, and suggest one. `sample`: lines of it, including a faulty one."""
    guess = guess_encoding(sample)
    if guess and codecs.lookup(guess).name == codecs.lookup(encoding).name:
        return f"not {encoding} text, although other lines are; repair the file"
    return suggest_encoding(encoding, sample)


def suggest_encoding(encoding: str, sample: bytes) -> str:
    """Say that these lines are not in this encoding, and which one they probably have."""
    remedy = "set the option encoding"
    if guess := guess_encoding(sample):
        remedy = str(SetOption("source.encoding", guess, f'{remedy}, probably to "{guess}"'))
    return f"not {encoding} text; {remedy}"


def guess_encoding(text: bytes) -> str:
    """Return the most probable encoding of a text, judging by its first bytes beyond ASCII; "" if none fits."""
    sample = _take_sample(text)
    return "utf-8" if _is_mostly_utf8(sample) else _guess_legacy_encoding(sample)


def is_latin_encoding(guess: str) -> bool:
    """Check whether a result of `guess_encoding` is a single-byte encoding of a Latin alphabet."""
    return guess in _LATIN


def _take_sample(text: bytes) -> bytes:
    passages = itertools.islice(_PASSAGE.finditer(text), _SAMPLE_PASSAGES)
    return b"\n".join(passage[0] for passage in passages)[:_SAMPLE_BYTES]


def _list_special_characters(text: bytes, encoding: str) -> str:
    return re.sub(r"[\0-\x7f]+", "", text.decode(encoding, "replace"))


def _is_mostly_utf8(sample: bytes) -> bool:
    special = _list_special_characters(sample, "utf-8")
    return 2 * special.count("\ufffd") <= len(special)


def _guess_legacy_encoding(sample: bytes) -> str:
    # One special character shows no alphabet: the "à" of "Voyage à Paris" is a Russian word too.
    if len({byte for byte in sample if byte > 0x7F}) == 1:
        scores = _score_encodings(sample, _LATIN, _WESTERN_WEIGHT_OF_ONE_CHARACTER)
    else:
        scores = _score_encodings(sample) | _score_damaged_text(sample)
    return max(scores, key=scores.__getitem__, default="")


def _score_damaged_text(sample: bytes) -> dict[str, float]:
    """Score the East Asian encodings in which a few bytes are invalid, as in a title that was cut within a character.

    chardet rules an encoding out for a single invalid byte, so it gets the sample without them.
    """
    scores = {}
    for encoding in _EAST_ASIAN:
        valid = sample.decode(encoding, "ignore").encode(encoding)
        if 0 < _BYTES_PER_INVALID * (len(sample) - len(valid)) <= len(sample):
            scores[encoding] = _score_encodings(valid).get(encoding, 0.0)
    return scores


def _score_encodings(
    sample: bytes, candidates: Sequence[str] = _CANDIDATES, western_weight: float = _WESTERN_WEIGHT
) -> dict[str, float]:
    """Return the weighted confidence of chardet in each candidate that can decode the sample."""
    import chardet

    results = chardet.detect_all(
        sample, ignore_threshold=True, include_encodings=candidates, compat_names=False, no_match_encoding=None
    )
    scores = {_USUAL_NAMES.get(name, name): each["confidence"] for each in results if (name := each["encoding"])}
    if WESTERN in scores:
        scores[WESTERN] *= western_weight
    return scores
