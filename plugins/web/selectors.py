"""The selectors of a task file: their forms, their checks, and the types of their values."""

import datetime as dt
import re
from re import _parser  # type: ignore[attr-defined]  # it has no stubs
from typing import Annotated, Any, Literal

import msgspec

from collect_node._data.types import FLOAT_KINDS, INTEGER_RANGES, Type, build_list_type, parse_type
from collect_node._data.values import convert_value
from collect_node._plugin.duplicate_keys import parse_unique_json
from collect_node._plugin.options import InvalidOption, about, require_package
from collect_node.plugin import PluginOptions

MAX_PARENTHESES = 24
"""In one CSS selector. Nested pseudo-classes such as `:has(...)` multiply the work."""
MAX_SELECTOR_LENGTH = 2000
_XPATH = re.compile(r"\.{0,2}/|\(|\.{1,2}$|[a-z-]+\(")
_ATTRIBUTE = re.compile(r"(.*?)(?:@([\w:-]+)|::attr\(([\w:-]+)\)|::text)", re.DOTALL)
"""What follows a CSS selector: our `@href`, or the spellings of Scrapy."""
_CURRENCY = (
    r"(?:US|CA|AU|NZ|HK|MX|NT|[ACRS])?\$|[£¤¥֏৳฿\u20a0-\u20c0￡￥\uff04円元]|zł|Kč|Ft|lei|(?:kr|Fr|Rs)\.?|"
    "AED|ARS|AUD|BDT|BGN|BRL|BTC|CAD|CHF|CLP|CNY|COP|CZK|DKK|EGP|EUR|GBP|HKD|HUF|IDR|ILS|INR|ISK|JPY|KES|KRW|KWD|KZT|"
    "MAD|MXN|MYR|NGN|NOK|NZD|PEN|PHP|PKR|PLN|QAR|RON|RSD|RUB|SAR|SEK|SGD|THB|TRY|TWD|UAH|USD|VND|ZAR"
)
"""Not any three letters, or `2 MIO` would be 2. Not the cent sign either."""
_AMOUNT = re.compile(rf"([+-]?)(?:(?:{_CURRENCY}) ?){{0,2}}(.*?)(?:[.,][-\u2013\u2014]+)?(?: ?(?:{_CURRENCY})){{0,2}}")
"""A sign and a number. `12,-` is a whole amount."""
_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2}[.,]000")
_AMBIGUOUS = re.compile(r"\D*[1-9]\d{0,2}(?:\.\d{3}\D*|,\d{3}\s*(?:€|EUR))")
"""Numbers that are a thousand times larger or smaller in much of Europe."""
MAX_NUMBER_LENGTH = 1000
_GROUPED_NUMBERS = {
    ".": re.compile(r"[+-]?[1-9]\d{0,2}(?:[,'\u2019\s]\d{2,3})*[,'\u2019\s]\d{3}(?:\.\d+)?"),
    ",": re.compile(r"[+-]?(?:[1-9]\d{0,2}(?:[.'\s]\d{3})+|\d+)(?:,\d+)?"),
}
"""By decimal separator."""


_Type = Annotated[str, about("The type of the value.", "decimal")]
_Format = Annotated[str, about("The form of a date or time, as for `strptime`.", "%d.%m.%Y")]
_Separator = Annotated[
    Literal[".", ","] | None,
    about("What precedes the fraction of a number. By default a point, but a number such as `1.299` is refused.", ","),
]


class TypeOptions(PluginOptions, kw_only=True):
    """The long form of a type."""

    type: _Type
    format: _Format = ""
    decimal_separator: _Separator = None


class FieldSelector(PluginOptions, kw_only=True):
    """The long form of a selector."""

    css: Annotated[str, about("A CSS selector. `@name` at its end takes an attribute.", "img@src")] = ""
    xpath: Annotated[str, about("An XPath 1.0 expression.", ".//dt[.='SKU']/following-sibling::dd")] = ""
    jsonld: Annotated[str, about("The path of a property in the JSON-LD data.", "offers.price")] = ""
    regex: Annotated[
        str, about("Take the first group, or the whole match. Without a selector it searches the HTML.", r"(\d+) left")
    ] = ""
    all: Annotated[bool, about("Take a list of all matches instead of the first one.", True)] = False
    type: _Type = ""
    format: _Format = ""
    decimal_separator: _Separator = None
    optional: Annotated[bool, about("It is no fault if the selector stops finding values.", True)] = False

    def __str__(self) -> str:
        return " ".join(filter(None, (self.css, self.xpath, self.jsonld, self.regex)))


AnySelector = str | list[str] | FieldSelector
"""A text is CSS or XPath. A list takes all matches of each of its texts."""


def is_xpath(text: str) -> bool:
    return _XPATH.match(text) is not None


def expand_selector(selector: AnySelector) -> list[FieldSelector]:
    """Return the long form. Only a list of texts gives several, whose values are joined."""
    if isinstance(selector, FieldSelector):
        return [selector]
    takes_all = isinstance(selector, list)
    return [
        FieldSelector(xpath=text, all=takes_all) if is_xpath(text) else FieldSelector(css=text, all=takes_all)
        for text in (selector if isinstance(selector, list) else [selector])
    ]


def split_attribute(css: str) -> tuple[str, str | None]:
    """Return the CSS selector, and the attribute after it."""
    match = _ATTRIBUTE.fullmatch(css)
    return (match[1].strip(), match[2] or match[3]) if match else (css, None)


def check_selector(option: str, selector: AnySelector, name: str = "") -> None:
    """Raise InvalidOption if the selector cannot work. `name`: the name of its field."""
    for part in expand_selector(selector) or [FieldSelector()]:
        if part.xpath:
            require_package(option, "lxml", "web")
        if fault := _find_fault(part):
            raise InvalidOption(
                option,
                f"{name}: {fault}" if name else fault,
                allowed='"h1", "a.next@href", "//h1", ["li"] or { css = ".price", type = "decimal" }',
            )


def _find_fault(selector: FieldSelector) -> str:
    """Find a fault. This runs in the node, so no selector is applied to more than an empty page."""
    if selector.css.count("(") > MAX_PARENTHESES:
        return f"the selector has more than {MAX_PARENTHESES} parentheses"
    if not 0 < len(str(selector)) <= MAX_SELECTOR_LENGTH:
        return f"needs css, xpath, jsonld or regex, with at most {MAX_SELECTOR_LENGTH} characters"
    if sum(map(bool, (selector.css, selector.xpath, selector.jsonld))) > 1:
        return "may have only one of css, xpath and jsonld"
    try:
        _parser.parse(selector.regex)  # compiling takes milliseconds for each wide character class
    except (re.error, OverflowError, RecursionError) as error:
        return f"{selector.regex!r} is not a regular expression: {error}"
    try:
        parse_type(selector.type or "text")
    except ValueError as error:
        return str(error)
    return _find_xpath_fault(selector.xpath) if selector.xpath else _find_css_fault(selector.css)


def _find_xpath_fault(xpath: str) -> str:
    from lxml import etree

    try:
        etree.XPath(xpath, regexp=False)
    except (etree.XPathError, ValueError) as error:
        return f"{xpath!r} is not an XPath 1.0 expression: {error}"
    return ""


def _find_css_fault(text: str) -> str:
    from selectolax.lexbor import LexborHTMLParser, SelectolaxError

    try:
        LexborHTMLParser("").css(split_attribute(text)[0] or "*")
    except SelectolaxError:
        return f"{text!r} is no CSS selector"
    return ""


class FieldConverter(msgspec.Struct, frozen=True):
    """Converts the texts of a field. `item`: the type of one value; the field is a list of them if `selector.all`."""

    item: Type
    selector: FieldSelector

    @classmethod
    def parse(cls, text: str | TypeOptions, selector: FieldSelector) -> "FieldConverter":
        if isinstance(text, TypeOptions):
            given = {name: value for name, value in msgspec.structs.asdict(text).items() if value}
            return cls.parse(text.type, msgspec.structs.replace(selector, **given))
        parsed = parse_type(text)
        return cls(parsed.children[0].type if parsed.kind == "list" and selector.all else parsed, selector)

    @property
    def declared(self) -> Type:
        return build_list_type(self.item) if self.selector.all else self.item

    def convert_field(self, value: Any) -> Any:
        """Return the value in its Python form. Raises ValueError."""
        return list(map(self._convert_value, value)) if self.selector.all else self._convert_value(value)

    def _convert_value(self, value: Any) -> Any:
        kind = self.item.kind
        if isinstance(value, str) and kind != "text":
            value = value.strip()
            if not value:
                return None
            if kind in INTEGER_RANGES or kind in FLOAT_KINDS or kind == "decimal":
                separator = self.selector.decimal_separator
                if not (separator or self.selector.jsonld) and _AMBIGUOUS.fullmatch(value):  # JSON-LD prescribes "."
                    raise ValueError('it is not a number without doubt, so set decimal_separator to "." or ","')
                value = _normalize_number(value, separator or ".", is_whole=kind in INTEGER_RANGES)
            elif kind == "json":
                value = parse_unique_json(value)
            elif self.selector.format:
                moment = _parse_moment(value, self.selector.format, needs_year=kind != "time")
                value = {"date": str(moment.date()), "time": str(moment.time())}.get(kind, moment.isoformat())
        converted = convert_value(value, self.item)
        return value if kind == "json" else converted  # a JSON value is only checked


def _parse_moment(text: str, layout: str, *, needs_year: bool) -> dt.datetime:
    """Parse a date or time by a format of `strptime`. Raises ValueError."""
    if not re.search("%[YyGcx]", layout):
        if needs_year:
            raise ValueError("its format has no year")
        # A day without a year is deprecated since Python 3.13. In a leap year, every day exists.
        text = f"2000 {text}"
        layout = f"%Y {layout}"
    return dt.datetime.strptime(text, layout)  # noqa: DTZ007 -- the format may have a zone


def _normalize_number(text: str, separator: str, *, is_whole: bool) -> str:
    """Remove a currency and the separators of thousands. Any other text stays, so that the conversion fails."""
    # The common case needs no cleaning. In a whole number, a point may be meant to separate thousands.
    if text.isdigit() or (separator == "." and not is_whole and text.replace(".", "").isdigit()):
        return text
    text = " ".join(text.replace("\N{MINUS SIGN}", "-").split())
    if len(text) <= MAX_NUMBER_LENGTH and (amount := _AMOUNT.fullmatch(text)):
        text = amount[1] + amount[2]

    # As an integer, 1.000 would silently become 1, although the site probably means a thousand.
    if is_whole and separator in text and _THOUSANDS.fullmatch(text):
        raise ValueError(f"it is not a number with the decimal_separator {separator!r}, or it has needless decimals")
    if _GROUPED_NUMBERS[separator].fullmatch(text):
        return re.sub(rf"[^\d+{separator}-]", "", text).replace(",", ".")
    if separator == "," or "," in text:
        raise ValueError(f"it is not a number with the decimal_separator {separator!r}")
    return text
