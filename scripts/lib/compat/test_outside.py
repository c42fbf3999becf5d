"""Checks that outside.py reports each failed example in made-up output of rustdoc. Needs no build."""

import contextlib
import io
import subprocess
import unittest

import outside

PASSED = "test result: ok. 7 passed; 0 failed; 0 ignored\n"
FAILED = "test result: FAILED. 2 passed; 1 failed; 0 ignored\n"


def report(stdout: str, code: int = 101) -> list[str]:
    """Return the breaks for this output and exit code."""
    outside.BREAKS.clear()
    with contextlib.redirect_stdout(io.StringIO()):
        outside.report_examples(subprocess.CompletedProcess([], code, stdout, ""))
    return sorted(outside.BREAKS)


class ReportExamples(unittest.TestCase):
    def test_failure_is_reported_under_any_file_name(self) -> None:
        for name in ("src/lib.rs - D1 (line 9)", "docs/using.md - D1 (line 9)"):
            for suffix in ("", " - compile"):
                section = f"---- {name} stdout ----\nerror[E0599]: no method\n\nfailures:\n"
                stdout = f"{PASSED}test {name}{suffix} ... FAILED\n{section}{FAILED}"
                self.assertEqual(report(stdout), [f"documentation: {name}{suffix}: error[E0599]: no method"])

    def test_failure_without_name_is_reported(self) -> None:
        self.assertEqual(len(report(PASSED + FAILED)), 1)

    def test_missing_result_is_reported(self) -> None:
        self.assertEqual(len(report("", 0)), 1)
        self.assertEqual(len(report(PASSED)), 1)

    def test_passed_examples_are_no_break(self) -> None:
        self.assertEqual(report(PASSED + PASSED, 0), [])


if __name__ == "__main__":
    unittest.main()
