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

    def run_again(self, job_id):
        """Submit this form of a job's page without editing it."""
        page = self.html(f"/job?id={job_id}")
        url, form = re.search(r'Run again</summary>.*?data-action="\.(.*?)"(.*?)</form>', page, re.S).groups()
        fields = re.findall(r'<textarea name="(\w+)".*?>(.*?)</textarea>', form, re.S)
        fields += re.findall(r'name="(\w+)" value="(.*?)"', form)
        return self.submit(html.unescape(url), **{name: html.unescape(text) for name, text in fields})

    def press(self, page, label):
        """Press the first button with this label, confirm, and return the message."""
        url = html.unescape(re.search(rf'data-action="\.([^"]*)">{label}<', self.html(page))[1])
        reply = self.ask(url)
        return (self.ask(url, **reply["params"]) if "question" in reply else reply)["message"]


def connect(app, **options):
    return Client(Dashboard(app, **{"auth": lambda request: "operator"} | options))
