"""Builds the manual's site. `cargo x docs` installs the tools and runs this package.

`pages` and `contents` prepare the repository's Markdown for mdBook. `cli`, `grpc` and `openapi` write references
from the binary's help and from the `schema`, and `libraries` runs rustdoc, pdoc and TypeDoc.
`timelines` draws the simulator's scenes, and `source` shows the linked code. `links` checks the result.
"""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
WEBSITE = ROOT / "website"
