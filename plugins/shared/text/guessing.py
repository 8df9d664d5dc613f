"""Guesses the encoding of a text. Responses are read by the guess. A file is refused, with the guess as the remedy."""

import codecs
import re
from collections.abc import Sequence

from collect_node._plugin.remedies import SetOption

_SAMPLE_LINES = 100
_MIN_SCORE = 0.55
_SIGNS = re.compile("[\xa0€£§°²³µ«»“”„‘’–—…•©®™¿¡ºª×½]")  # noqa: RUF001 -- signs of the Windows code pages
_LATIN_ALPHABETS = {
    "cp1252": ("äöüßàâçéèêëîïôùûœáíóúñãõ", "åäöæøéü", "àèéìòù"),
    "cp1250": ("ąćęłńóśźż", "áčďéěíňóřšťúůýž", "áéíóöőúüű", "čćđšž", "ăâîşţ"),
    "iso-8859-2": ("ąćęłńóśźż", "áčďéěíňóřšťúůýž", "čćđšž"),
    "cp1254": ("çğıöşü",),
    "iso-8859-1": ("áéíóúýþæöð",),  # Icelandic comes last, because its letters have the bytes of Turkish ones
}
_RUSSIAN_LETTERS = "оеаинтсрвлкмдпуяыі"
_GREEK_LETTERS = "αοετινσςρπκμυηάέίόλ"
_FREQUENT_LETTERS = {
    "cp1251": _RUSSIAN_LETTERS,
    "cp1253": _GREEK_LETTERS,
    "cp1255": "יוהלארתמבשנםע",
    "koi8-r": _RUSSIAN_LETTERS,
    "iso-8859-5": _RUSSIAN_LETTERS,
    "cp866": _RUSSIAN_LETTERS,
    "cp1256": "اليمونرتبةعدسف",
}
_FREQUENT_PAIRS = {
    "cp949": rb"[\xa1\xb0-\xc8][\xa1-\xfe]",
    "gb18030": rb"[\xa1\xa3\xb0-\xd7][\xa1-\xfe]",
    "cp932": rb"[\x81-\x83\x88-\x97].",
    "euc-jp": rb"[\xa1\xa4\xa5\xb0-\xcf][\xa1-\xfe]",
    "big5": rb"[\xa1\xa4-\xc6].",
}
"""Each standard has its punctuation and its common characters in a range of their own."""
_MIN_CHANCE_SCORE = 0.7
"""Higher than `_MIN_SCORE`, because half of the Cyrillic letters of UTF-8 are common characters of GBK."""
_FEW_LINES = 3
_LATIN_LETTER = re.compile(
    rb"(?<=[A-Za-z])[\x80-\xff]|[\x80-\xff](?=[A-Za-z])|(?<![\x80-\xff])[\x80-\xff](?![\x80-\xff])"
)
"""A byte beyond ASCII that stands next to an ASCII letter, or alone as the French word "à" does."""
_INVALID_PENALTY = 3
"""An invalid byte speaks against an encoding more than a rare character does."""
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

    decoded_text = b"\n".join(decoded[:_SAMPLE_LINES])
    faulty_text = b"\n".join(faulty[:_SAMPLE_LINES])
    guess = guess_encoding(faulty_text)
    if guess == "utf-8":  # such as lines that were cut within a character
        return False
    if len(faulty) > max(len(decoded), _FEW_LINES):
        return True

    # In an East Asian encoding, most lines may decode if a column has few values, such as the words for man and woman.
    return guess in _FREQUENT_PAIRS and any(
        _score_pairs(faulty_text, other) >= _MIN_SCORE and _score_pairs(decoded_text, other) >= _MIN_CHANCE_SCORE
        for other in _FREQUENT_PAIRS
    )


def explain_undecodable(encoding: str, sample: bytes) -> str:
    """Say that a text is not in this encoding, and suggest one. `sample`: lines of it, with a faulty one last."""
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


def guess_encoding(sample: bytes) -> str:
    """Return the encoding in which most characters beyond ASCII are common ones of one language; "" if none fits."""
    text = b"\n".join([line for line in sample.splitlines() if not line.isascii()][-_SAMPLE_LINES:])
    unicode = _list_special_characters(text, "utf-8")
    if 2 * unicode.count("\ufffd") <= len(unicode):  # mostly valid UTF-8, with a few damaged bytes
        return "utf-8"

    # The special letters of a Latin alphabet stand next to ASCII letters. The letters of other scripts do not.
    in_latin_words = len(_LATIN_LETTER.findall(text))
    is_latin = 2 * in_latin_words >= len(_SIGNS.sub("", _list_special_characters(text, "cp1252")))
    scores = {
        encoding: max(_score_letters(text, encoding, alphabet) for alphabet in alphabets)
        for encoding, alphabets in _LATIN_ALPHABETS.items()
        if is_latin
    }
    scores |= {encoding: _score_pairs(text, encoding) for encoding in _FREQUENT_PAIRS}
    scores |= {encoding: _score_letters(text, encoding, letters) for encoding, letters in _FREQUENT_LETTERS.items()}

    best = max(scores, key=scores.__getitem__)  # the first among equals
    return best if scores[best] >= _MIN_SCORE else ""


def is_latin_encoding(guess: str) -> bool:
    """Check whether a result of `guess_encoding` is a single-byte encoding of a Latin alphabet."""
    return guess in _LATIN_ALPHABETS


def _list_special_characters(text: bytes, encoding: str) -> str:
    return re.sub(r"[\0-\x7f]+", "", text.decode(encoding, "replace"))


def _score_pairs(text: bytes, encoding: str) -> float:
    """Return the share of the characters beyond ASCII that are common ones of this East Asian encoding."""
    special = _list_special_characters(text, encoding)
    pairs = (character.encode(encoding, "replace") for character in special)
    common = sum(bool(re.fullmatch(_FREQUENT_PAIRS[encoding], pair)) for pair in pairs)
    return (common - _INVALID_PENALTY * special.count("\ufffd")) / len(special)


def _score_letters(text: bytes, encoding: str, letters: str) -> float:
    """Return the share of the characters beyond ASCII that are among these letters, or are usual signs."""
    special = _list_special_characters(text, encoding)
    return sum(character.lower() in letters or bool(_SIGNS.match(character)) for character in special) / len(special)
