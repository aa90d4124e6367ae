"""A horizontal bar chart in SVG."""

from html import escape

ROW, LABELS, BARS = 26, 200, 400


def bar_chart(title: str, bars: dict[str, float]) -> str:
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{LABELS + BARS + 60}" height="{ROW * (len(bars) + 2)}"',
        ' font-family="sans-serif" font-size="13"><rect width="100%" height="100%" fill="white"/>',
        f'<text x="12" y="22" font-weight="bold">{escape(title)}</text>',
    ]
    for row, (name, value) in enumerate(bars.items(), start=2):
        y, width = ROW * row, round(BARS * value / max(bars.values()))
        colour = "#2563eb" if name.startswith("Tollgate") else "#9ca3af"
        lines += [
            f'<text x="{LABELS - 8}" y="{y}" text-anchor="end">{escape(name)}</text>',
            f'<rect x="{LABELS}" y="{y - 14}" width="{width}" height="18" fill="{colour}"/>',
            f'<text x="{LABELS + width + 6}" y="{y}">{value:.2f}</text>',
        ]
    return "\n".join([*lines, "</svg>\n"])
