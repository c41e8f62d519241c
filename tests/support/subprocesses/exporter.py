"""A running `zkcoord exporter`, and its samples."""

import signal
import urllib.request

from prometheus_client.parser import text_string_to_metric_families

from tests.support.subprocesses import cli

#: A sample: its name and labels without the root, and its value.
Samples = dict[tuple[str, str], float]


class Exporter:
    """The command as a process."""

    def __init__(self, hosts: str, *arguments: str, root: str) -> None:
        self._root = root
        self.process = cli.start(hosts, "exporter", root, "--port", "0", *arguments)
        assert self.process.stdout is not None
        self.url = self.process.stdout.readline().split(" on ")[-1].strip()
        assert self.url.startswith("http"), self.process.communicate()

    def fetch(self) -> str:
        with urllib.request.urlopen(self.url, timeout=cli.END_S) as answer:
            text: str = answer.read().decode()
            return text

    def scrape(self) -> Samples:
        return self.read(self.fetch())

    def read(self, text: str) -> Samples:
        families = text_string_to_metric_families(text)
        return {
            (sample.name.removeprefix("zkcoord_"), self._labels(sample.labels)): sample.value
            for family in families
            for sample in family.samples
        }

    def _labels(self, labels: dict[str, str]) -> str:
        return " ".join(value.removeprefix(self._root) for _, value in sorted(labels.items(), reverse=True))

    def end(self) -> tuple[int, str, str]:
        self.process.send_signal(signal.SIGTERM)
        return cli.finish(self.process)
