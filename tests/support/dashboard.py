"""A dashboard over the test harness, on every store."""

import html
import re

from starlette.testclient import TestClient

from batchq.dashboard import Dashboard

OWN_PAGE = {"X-Batchq-Action": "1", "Origin": "http://localhost"}
HTML = "\"'><img src=x onerror=alert(1)>{{7*7}}"


class Client(TestClient):
    def __init__(self, web):
        super().__init__(web, base_url="http://localhost")

    def html(self, url):
        response = self.get(url)
        assert response.status_code == 200, response.text
        return response.text

    def text(self, url):
        return html.unescape(" ".join(re.sub(r"<[^>]*>", " ", self.html(url)).split()))

    def ask(self, url, **params):
        response = self.post(url + "".join(f"&{name}={value}" for name, value in params.items()), headers=OWN_PAGE)
        assert response.status_code == 200, response.text
        return response.json()

    def submit(self, url, **fields):
        return self.post(url, data=fields, headers=OWN_PAGE)

    def form(self, page):
        """Return the address and the contents of a page's form for arguments, as a browser would submit it."""
        pattern = r'data-action="\.(/actions/(?:enqueue|edit|run-again).*?)"(.*?)</form>'
        url, form = re.search(pattern, self.html(page), re.S).groups()
        fields = re.findall(r'<textarea name="(.*?)".*?>\n(.*?)</textarea>', form, re.S)
        fields += re.findall(r'name="([^"]*)"(?:><option)? value="(.*?)"', form)
        return html.unescape(url), {name: html.unescape(text) for name, text in fields}

    def send_form(self, page, if_empty=(), **changes):
        """Submit that form, with other text for some parameters."""
        url, fields = self.form(page)
        fields |= {name if name in fields else f"arg.{name}": text for name, text in changes.items()}
        return self.submit(url, **fields | {f"empty.arg.{name}": choice for name, choice in dict(if_empty).items()})

    def action(self, page, label):
        """Return the address of the first button with this label."""
        return html.unescape(re.search(rf'data-action="\.([^"]*)">{label}<', self.html(page))[1])

    def press(self, page, label):
        """Press the first button with this label, confirm, and return the message."""
        url = self.action(page, label)
        reply = self.ask(url)
        return (self.ask(url, **reply["params"]) if "question" in reply else reply)["message"]


def connect(app, **options):
    return Client(Dashboard(app, **{"auth": lambda request: "operator"} | options))
