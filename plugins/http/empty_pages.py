"""Decides what a response with status 200 and without rows means: no rows, an error, or an expired login.

`plugins.shared.records.status_envelopes` recognises such a response, and `page_status` compares its code. The paginator
judges later pages, because only it knows whether the pages before were complete.
"""

import re
from collections.abc import Sequence

from collect_node._plugin.notices import as_note
from collect_node._plugin.outcomes import ERROR_PAGE
from collect_node._plugin.remedies import Phrase, SetOption
from collect_node.plugin import Permanent, PluginContext
from plugins.http.answer import ResponseRule, find_matching_rule
from plugins.http.fetch import HttpResponse
from plugins.http.page_status import (
    Status,
    StatusChange,
    UsualStatus,
    announces_success,
    find_status_change,
)
from plugins.http.records import PageContent
from plugins.http.sign_in import LoginRefusal
from plugins.shared.records.error_messages import is_error_message
from plugins.shared.records.status_envelopes import (
    StatusEnvelope,
    read_envelope_with_detail,
    read_message,
    read_status_envelope,
)

_LOGIN_WORDS = re.compile(
    r"token|session|log.?in|unauthori[sz]ed|登录|登陆|令牌|会话|トークン|ログイン|토큰|로그인|токен|сесси",
    re.IGNORECASE,
)


class EmptyPages:
    """Judges the responses of one endpoint. `rules`: its option `response_actions`, which overrule all of this."""

    def __init__(self, context: PluginContext, rules: Sequence[ResponseRule], usual: UsualStatus) -> None:
        self._context = context
        self._rules = rules
        self._usual = usual

    def _is_declared_data(self, response: HttpResponse) -> bool:
        return self._context.internal.expects_one_record or find_matching_rule(response, self._rules) is not None

    async def check_page(
        self, response: HttpResponse, content: PageContent, *, is_first: bool, expects_list: bool
    ) -> PageContent:
        """Return the content of a page, which is empty if the response is only an envelope.

        Args:
            response: The page.
            content: What the option `records` finds in it. That may be the envelope itself.
            is_first: Whether no page comes before it.
            expects_list: Whether a code and a message alone cannot be the data of this task.

        Raises:
            Permanent: If a first page has no rows, and another code than the pages with rows.

        """
        if content.items and not isinstance(response.document, dict):  # it has no code
            if is_first:
                await self._usual.record_page(response.document)
            return content

        # What the option `records` finds is data, unless it is the envelope itself or its empty field for the data.
        envelope = read_status_envelope(response.document) if len(content.items) <= 1 else None
        if envelope is not None and content.items and not (content.is_whole_document or envelope.has_data_field):
            envelope = None
        if envelope is None and content.items:
            await self._check_page_with_data(response, is_first=is_first)
            return content
        if self._is_declared_data(response):
            return content

        if is_first:
            await self.check_first_page(response, expects_list=expects_list)
        is_only_envelope = envelope is not None and (envelope.has_data_field or expects_list or not is_first)
        return PageContent([], []) if is_only_envelope and content.items else content

    async def _check_page_with_data(self, response: HttpResponse, *, is_first: bool) -> None:
        """Remember the code of a page that has data. Raises Permanent if that data is only the detail of an error."""
        envelope = read_envelope_with_detail(response.document)
        if envelope is not None:
            is_doubtful = find_status_change(response.document, {}) and not announces_success(envelope)
            usual = await (self._usual.wait_for_status() if is_doubtful else self._usual.find_status())
            change = find_status_change(response.document, usual) if usual else None
            if change and not self._is_declared_data(response):
                raise Permanent(
                    f"{response.summary}; {change} is not the code of the responses that have rows; run it again. If "
                    f"the response is data, {change.format_rule('accept')}",
                    code=f"http-{response.status}",
                )
            if usual or is_doubtful:  # the code of an error must not become the usual one
                return
        if is_first:
            await self._usual.record_page(response.document)

    async def check_first_page(self, response: HttpResponse, *, expects_list: bool = False) -> None:
        """Raise Permanent if a first page without data has an unusual code, or cannot be told from an error."""
        if self._is_declared_data(response):
            return
        envelope = read_status_envelope(response.document)
        # In any other document, a field such as `status` may describe a thing, and so differ from one to the next.
        usual = None if envelope is None else await self._usual.wait_for_status()
        change = find_status_change(response.document, usual or {})

        if envelope is None:
            if change and change.is_error:
                self._doubt_status(response, change, may_be_data=False)
            return

        lacks_list = expects_list and not envelope.has_data_field
        if change and (usual is not None or lacks_list):
            raise _build_status_error(response, change, may_be_data=not envelope.has_data_field)
        if usual is not None or announces_success(envelope):
            return

        # No page with rows has shown the usual code. Without a field for data, a word such as "UP" may be the answer.
        if change and (envelope.has_data_field or _is_error_number(envelope, change)):
            self._doubt_status(response, change, may_be_data=not envelope.has_data_field)
        elif (envelope.has_data_field or lacks_list) and not envelope.has_list:  # beside a usual 1, a 0 is an error
            self._context.report(as_note(f"the response has no rows: {response.excerpt[:80]}"))

    def _doubt_status(self, response: HttpResponse, change: StatusChange, *, may_be_data: bool) -> None:
        problem = f"{response.request}: the response has no rows, and {change}: {response.excerpt[:120]}"
        self._context.report(ERROR_PAGE.attach(problem, _suggest_remedies(change, may_be_data=may_be_data)))

    # ---- logins

    async def find_login_refusal(self, response: HttpResponse, *, usual: Status | None) -> LoginRefusal | None:
        """Return why a new login may help a response with status 200, or None.

        `usual`: the usual code of the page before.
        """
        envelope = read_status_envelope(response.document) or read_envelope_with_detail(response.document)
        if envelope is None and not _only_mentions_login(response):
            return None
        rule = find_matching_rule(response, self._rules)
        if rule is not None and rule.action not in ("retry", "fail"):
            return None
        if envelope is None:
            return LoginRefusal("a message about the login", is_certain=True)

        usual = usual or await self._usual.find_status()
        change = find_status_change(response.document, usual or {})
        if change is None or (usual is None and announces_success(envelope)):
            return None
        # Each API has its own code for an expired token. So any error is worth one login, if a request may be repeated.
        is_certain = _is_unauthorized(envelope) or _LOGIN_WORDS.search(envelope.message) is not None
        return LoginRefusal(str(change), is_certain) if is_certain or response.request.method == "GET" else None

    def refuse_expired_login(self, response: HttpResponse) -> None:
        """Raise Permanent if the body has the code 401. A backlog then waits, as it does after that HTTP status."""
        document = response.document
        envelope = read_status_envelope(document) if b"401" in response.body[:1000] else None
        if envelope is not None and _is_unauthorized(envelope) and not self._is_declared_data(response):
            remedy = Phrase("http-login", "check the credentials of the task")
            raise Permanent(
                f"{response.summary}; the response is an error message; {remedy}. If it is data, "
                f"{SetOption('expect.records', 1)}",
                code="sign-in",
            )


def _only_mentions_login(response: HttpResponse) -> bool:
    """Check for a GET whose answer is a message about the login without a code, such as `{"error": "Bad token"}`."""
    document = response.document
    if response.request.method != "GET" or not isinstance(document, dict):
        return False
    is_message = (len(document) == 1 and read_message(document)) or is_error_message(document)
    return bool(is_message) and _LOGIN_WORDS.search(str(document)) is not None


def _is_unauthorized(envelope: StatusEnvelope) -> bool:
    """Check for the code 401. With a time and without a field for data, that may be the entry of a log."""
    return not envelope.may_be_log_entry and any(str(code) == "401" for code in envelope.codes.values())


def _is_error_number(envelope: StatusEnvelope, change: StatusChange) -> bool:
    return str(change.value).lstrip("-").isdigit() and not envelope.may_be_log_entry


def _suggest_remedies(change: StatusChange, *, may_be_data: bool) -> str:
    remedy = change.suggest_rules()
    if may_be_data:
        remedy += f". If the response is data, {SetOption('expect.records', 1)}"
    return remedy


def _build_status_error(response: HttpResponse, change: StatusChange, *, may_be_data: bool) -> Permanent:
    return Permanent(
        f"{response.summary}; the response has no rows, and {change} is not the code of those that have; "
        f"{_suggest_remedies(change, may_be_data=may_be_data)}",
        code=f"http-{response.status}",
    )
