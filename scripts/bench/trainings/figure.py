"""Formats benchmark results as a table or an SVG bar chart."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from html import escape

Spread = tuple[float, float, float] | None
BAR = 18
GAP = 8
LEFT = 270
WIDTH = 560


def seconds(value: Spread) -> str:
    """Returns `median (min-max)`, or `-` without a measurement."""
    return "-" if value is None else f"{value[0]:.2f} ({value[1]:.2f}-{value[2]:.2f})"


def table(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """A Markdown table whose columns line up."""
    widths = [max(len(row[column]) for row in [headers, *rows]) for column in range(len(headers))]

    def line(cells: Sequence[str]) -> str:
        return "| " + " | ".join(cell.ljust(width) for cell, width in zip(cells, widths, strict=True)) + " |"

    return "\n".join([line(headers), "|" + "|".join("-" * (width + 2) for width in widths) + "|", *map(line, rows)])


def svg(title: str, bars: Mapping[str, Spread], unit: str = "s") -> str:
    """Returns a chart with a horizontal bar for each median and a line from its minimum to its maximum."""
    measured = {name: value for name, value in bars.items() if value is not None}
    longest = max((value[2] for value in measured.values()), default=1.0) or 1.0
    scale = (WIDTH - 90) / longest
    parts = [f'<text x="8" y="20" font-weight="bold">{escape(title)}</text>']
    y = 34
    for name, (median, low, high) in measured.items():
        color = "#2b6cb0" if name.startswith("slurm-ft") else "#a0aec0"
        text_y = y + BAR - 5
        parts += [
            f'<text x="{LEFT - 8}" y="{text_y}" text-anchor="end">{escape(name)}</text>',
            f'<rect x="{LEFT}" y="{y}" width="{median * scale:.1f}" height="{BAR}" fill="{color}"/>',
            f'<path d="M{LEFT + low * scale:.1f} {y + BAR / 2}H{LEFT + high * scale:.1f}" stroke="#1a202c"/>',
            f'<text x="{LEFT + high * scale + 6:.1f}" y="{text_y}">{median:.2f} {unit}</text>',
        ]
        y += BAR + GAP
    head = f'<svg xmlns="http://www.w3.org/2000/svg" width="{LEFT + WIDTH}" height="{y + 6}" font-family="sans-serif"'
    return "\n".join([f'{head} font-size="12">', *parts, "</svg>"]) + "\n"
