"""Checks which options surface.py finds in a made-up help text. Needs no build."""

import unittest
from unittest.mock import patch

import surface

HELP = """Options:
  -q, --quiet
          Print only errors

      --wait <TIME>
          Wait at most this long, also with
          --once [default: 5s]
"""


class Offered(unittest.TestCase):
    def test_wrapped_description_is_no_option(self) -> None:
        with patch.object(surface, "run", return_value=(0, HELP, "", 0.0)):
            self.assertEqual(surface.offered("redlatch"), {"- -q": None, "- --quiet": None, "- --wait": "5s"})


if __name__ == "__main__":
    unittest.main()
