"""A module with doctests and unit tests, which write beside it.

>>> greeting("doctest")
'hello doctest'
"""
import pathlib
import unittest


def greeting(name):
    return f"hello {name}"


class Greets(unittest.TestCase):
    def test_writes_beside_itself(self):
        log = pathlib.Path(__file__).with_suffix(".log")
        log.write_text(greeting("test"))
        self.assertEqual(log.read_text(), "hello test")


if __name__ == "__main__":
    unittest.main()
