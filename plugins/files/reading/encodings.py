"""Guesses the encoding of a text that does not decode, for the error message. No file is ever read by a guess."""

import codecs
import re

_SAMPLE_LINES = 100
_MIN_SCORE = 0.55
_SIGNS = re.compile("[\xa0€£§°²³µ«»“”„‘’–—…•©®™¿¡ºª×½]")  # noqa: RUF001 -- signs of the Windows code pages
_LATIN_ALPHABETS = {
    "cp1252": ("äöüßàâçéèêëîïôùûœáíóúñãõ", "åäöæøéü", "àèéìòù"),
    "cp1250": ("ąćęłńóśźż", "áčďéěíňóřšťúůýž", "áéíóöőúüű", "čćđšž", "ăâîşţ"),
    "cp1254": ("çğıöşü",),
}
_FREQUENT_LETTERS = {"cp1251": "оеаинтсрвлкмдпуяыі", "cp1253": "αοετινσςρπκμυηάέίόλ", "cp1255": "יוהלארתמבשנםע"}
_FREQUENT_PAIRS = {
    "cp949": rb"[\xa1\xb0-\xc8][\xa1-\xfe]",
    "gb18030": rb"[\xa1\xa3\xb0-\xd7][\xa1-\xfe]",
    "cp932": rb"[\x81-\x83\x88-\x97].",
    "big5": rb"[\xa1\xa4-\xc6].",
}
"""Each standard has its punctuation and its common characters in a range of their own."""


def explain_undecodable(encoding: str, sample: bytes) -> str:
    """Say that a text is not in this encoding, and suggest one. `sample`: lines of it, with a faulty one last."""
    guess = guess_encoding(sample)
    if guess and codecs.lookup(guess).name == codecs.lookup(encoding).name:
        return f"not {encoding} text, although other lines are; repair the file"
    message = f"not {encoding} text; set the option encoding"
    if guess:
        message += f', probably to "{guess}"'
    return message


def guess_encoding(sample: bytes) -> str:
    """Return the encoding in which most characters beyond ASCII are common ones of one language; "" if none fits."""
    text = b"\n".join([line for line in sample.splitlines() if not line.isascii()][-_SAMPLE_LINES:])
    unicode = _list_special_characters(text, "utf-8")
    if 2 * unicode.count("\ufffd") <= len(unicode):  # mostly valid UTF-8, with a few damaged bytes
        return "utf-8"

    # The special letters of a Latin alphabet stand next to ASCII letters. Those of other scripts do not.
    in_latin_words = len(re.findall(rb"(?<=[A-Za-z])[\x80-\xff]|[\x80-\xff](?=[A-Za-z])", text))
    is_latin = 2 * in_latin_words >= len(_SIGNS.sub("", _list_special_characters(text, "cp1252")))
    scores = {
        encoding: max(_score_letters(text, encoding, alphabet) for alphabet in alphabets)
        for encoding, alphabets in _LATIN_ALPHABETS.items()
        if is_latin
    }
    for encoding, pair in _FREQUENT_PAIRS.items():
        encoded = [character.encode(encoding, "replace") for character in _list_special_characters(text, encoding)]
        scores[encoding] = sum(bool(re.fullmatch(pair, data)) for data in encoded) / len(encoded)
    scores |= {encoding: _score_letters(text, encoding, letters) for encoding, letters in _FREQUENT_LETTERS.items()}

    best = max(scores, key=scores.__getitem__)  # the first among equals
    return best if scores[best] >= _MIN_SCORE else ""


def _list_special_characters(text: bytes, encoding: str) -> str:
    return re.sub(r"[\0-\x7f]+", "", text.decode(encoding, "replace"))


def _score_letters(text: bytes, encoding: str, letters: str) -> float:
    """Return the share of the characters beyond ASCII that are among these letters, or are usual signs."""
    special = _list_special_characters(text, encoding)
    return sum(character.lower() in letters or bool(_SIGNS.match(character)) for character in special) / len(special)
