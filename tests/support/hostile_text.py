"""Text that a terminal or a browser would execute if it were shown without escaping."""

HOSTILE = "\x1b[2J[bold red]<img src=x onerror=alert(1)>"
XSS_PAYLOAD = "<img src=x onerror=document.title='hacked'>"
