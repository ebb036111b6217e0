//! The colours, dashes, markers and hatchings of charts.
//!
//! Colours are written twice: as attributes for the light theme, which any viewer understands, and in a style sheet
//! that overrides them for the dark theme.

use std::fmt::Write as _;

use super::limits::MAX_SERIES;

/// A colour, named by its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ink {
    /// The chart's background.
    Background,
    /// The chart's border.
    Edge,
    /// Gridlines.
    Grid,
    /// The axes, and the baseline of bars.
    Axis,
    /// Names, values, the title.
    Text,
    /// Ticks, labels, the subtitle and the footnote.
    Muted,
    /// A series, by its style below [`MAX_SERIES`].
    Series(usize),
}

/// Each style's CSS class, light-theme colour and dark-theme colour.
///
/// The light-theme colours are Okabe and Ito's blue, orange, reddish purple, bluish green, sky blue and vermillion
/// ("Color universal design", 2008), each with its hue kept and its linear light scaled to a luminance between 0.135
/// and 0.294. In that band a colour has a contrast ratio of at least 3 against both backgrounds, so a chart stays
/// legible if a viewer applies only part of the style sheet. Within the band, the luminances maximise the difference
/// between the two most similar colours, also under protanopia and deuteranopia as simulated with Machado, Oliveira and
/// Fernandes' matrices (2009).
///
/// The dark-theme colours have the same hues and are close to the originals; the two blues and the vermillion are
/// lighter.
const SERIES: [(&str, &str, &str); MAX_SERIES] = [
    ("series-0", "#006ca9", "#3c8fd6"),
    ("series-1", "#c58800", "#e69f00"),
    ("series-2", "#b26991", "#cc79a7"),
    ("series-3", "#007655", "#009e73"),
    ("series-4", "#4a9cca", "#7cc7f2"),
    ("series-5", "#ab4a00", "#dd6e23"),
];

/// Dashes and gaps of each style's line, in pixels.
const DASHES: [&str; MAX_SERIES] = ["none", "8 4", "2 3", "9 3 2 3", "14 5", "5 2 1.5 2 1.5 2"];

/// The SVG path of each style's marker, relative to its centre: a disc, a square, a triangle, a diamond, a triangle
/// that points down, a cross.
const MARKERS: [&str; MAX_SERIES] = [
    "m-3.7 0a3.7 3.7 0 1 0 7.4 0a3.7 3.7 0 1 0-7.4 0z",
    "m-3.4-3.4h6.8v6.8h-6.8z",
    "m0-4.8l4.6 8.2h-9.2z",
    "m0-5.2l4.4 5.2-4.4 5.2-4.4-5.2z",
    "m0 4.8l4.6-8.2h-9.2z",
    "m-1.3-4.6h2.6v3.3h3.3v2.6h-3.3v3.3h-2.6v-3.3h-3.3v-2.6h3.3z",
];

/// The hatching that is laid over each style's bars, in the background colour. Each entry holds the side length of a
/// square tile, the tile's rotation in degrees, and its SVG content. The first style has no hatching, and so no entry.
const HATCHES: [(u8, u8, &str); MAX_SERIES - 1] = [
    (7, 45, r#"<rect width="2" height="7" INK/>"#),
    (6, 0, r#"<circle cx="3" cy="3" r="1.3" INK/>"#),
    (6, 0, r#"<rect width="6" height="1.6" INK/>"#),
    (8, 45, r#"<rect width="1.5" height="8" INK/><rect width="8" height="1.5" INK/>"#),
    (6, 0, r#"<rect width="1.6" height="6" INK/>"#),
];

impl Ink {
    /// The CSS class, the light-theme colour and the dark-theme colour. A series has the same hue in both themes, so
    /// that text can refer to it by colour.
    fn look(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Background => ("card", "#ffffff", "#13181e"),
            Self::Edge => ("edge", "#d3d8de", "#333b44"),
            Self::Grid => ("grid", "#e6e9ed", "#293038"),
            Self::Axis => ("axis", "#7d8690", "#7d8792"),
            Self::Text => ("text", "#1e2329", "#e8eaed"),
            Self::Muted => ("muted", "#555e68", "#a6afb9"),
            Self::Series(style) => SERIES.get(style).copied().unwrap_or_else(|| Self::Text.look()),
        }
    }

    fn all() -> impl Iterator<Item = Self> {
        let parts = [Self::Background, Self::Edge, Self::Grid, Self::Axis, Self::Text, Self::Muted];
        parts.into_iter().chain((0..MAX_SERIES).map(Self::Series))
    }

    /// The attributes that fill with this ink.
    pub(crate) fn fill(self) -> String {
        self.attributes("fill", "f")
    }

    /// The attributes that draw lines with this ink.
    pub(crate) fn stroke(self) -> String {
        self.attributes("stroke", "s")
    }

    fn attributes(self, attribute: &str, prefix: &str) -> String {
        let (class, colour, _) = self.look();
        format!(r#"{attribute}="{colour}" class="{prefix}-{class}""#)
    }
}

/// The dashes of a style's line.
pub(crate) fn dashes(style: usize) -> &'static str {
    DASHES.get(style).copied().unwrap_or_default()
}

/// The SVG path of a style's marker, relative to its centre.
pub(crate) fn marker(style: usize) -> &'static str {
    MARKERS.get(style).copied().unwrap_or_default()
}

/// The SVG reference to a style's hatch pattern, or `None` if the style has no hatching.
pub(crate) fn hatch(style: usize) -> Option<String> {
    (1..MAX_SERIES).contains(&style).then(|| format!("url(#seam-hatch-{style})"))
}

/// The definitions of the hatchings.
pub(crate) fn hatches() -> String {
    let mut defs = String::from("<defs>\n");
    for (style, (side, angle, tile)) in (1..).zip(HATCHES) {
        let tile = tile.replace("INK", &Ink::Background.fill());
        // Writing to a string cannot fail.
        let _ = writeln!(
            defs,
            r#"<pattern id="seam-hatch-{style}" width="{side}" height="{side}" patternUnits="userSpaceOnUse" patternTransform="rotate({angle})">{tile}</pattern>"#
        );
    }
    defs + "</defs>\n"
}

/// The style sheet. It has only the dark theme, because the light one is in the attributes.
pub(crate) fn style_sheet() -> String {
    let mut sheet = String::from("<style>\n@media (prefers-color-scheme: dark) {\n");
    for ink in Ink::all() {
        let (class, _, colour) = ink.look();
        let _ = writeln!(sheet, ".seam-chart .f-{class} {{ fill: {colour}; }}");
        let _ = writeln!(sheet, ".seam-chart .s-{class} {{ stroke: {colour}; }}");
    }
    sheet + "}\n</style>\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Ink {
        fn light(self) -> &'static str {
            self.look().1
        }

        fn dark(self) -> &'static str {
            self.look().2
        }
    }

    /// Relative luminance in [0, 1] of an sRGB colour: WCAG 2.2, "relative luminance".
    fn luminance(colour: &str) -> f64 {
        let linear = |from: usize| {
            let share = f64::from(u8::from_str_radix(&colour[from..from + 2], 16).unwrap()) / 255.0;
            if share <= 0.04045 { share / 12.92 } else { libm::pow((share + 0.055) / 1.055, 2.4) }
        };
        0.2126 * linear(1) + 0.7152 * linear(3) + 0.0722 * linear(5)
    }

    /// Contrast of two colours, 1 to 21: WCAG 2.2, "contrast ratio".
    fn contrast(one: &str, other: &str) -> f64 {
        let one = luminance(one);
        let other = luminance(other);
        (one.max(other) + 0.05) / (one.min(other) + 0.05)
    }

    #[test]
    fn contrast_is_21_between_black_and_white_and_as_published_for_a_grey() {
        assert!((contrast("#000000", "#ffffff") - 21.0).abs() < 1e-9);
        // #767676 is known as the lightest grey whose contrast ratio against white is at least 4.5.
        assert!((contrast("#767676", "#ffffff") - 4.54).abs() < 0.005);
    }

    #[test]
    fn series_colours_have_enough_contrast_on_both_backgrounds() {
        for style in 0..MAX_SERIES {
            let ink = Ink::Series(style);
            for card in [Ink::Background.light(), Ink::Background.dark()] {
                assert!(contrast(ink.light(), card) >= 3.0, "{ink:?} on {card:?}: {}", contrast(ink.light(), card));
            }
            assert!(contrast(ink.dark(), Ink::Background.dark()) >= 4.5, "{ink:?}, dark");
        }
    }

    #[test]
    fn text_and_axes_have_enough_contrast_in_both_themes() {
        for (ink, min) in [(Ink::Text, 4.5), (Ink::Muted, 4.5), (Ink::Axis, 3.0)] {
            assert!(contrast(ink.light(), Ink::Background.light()) >= min, "{ink:?}, light");
            assert!(contrast(ink.dark(), Ink::Background.dark()) >= min, "{ink:?}, dark");
        }
    }

    #[test]
    fn gridlines_stay_faint() {
        assert!(contrast(Ink::Grid.light(), Ink::Background.light()) < 1.5);
        assert!(contrast(Ink::Grid.dark(), Ink::Background.dark()) < 1.5);
    }

    #[test]
    fn dashes_markers_and_hatchings_differ_between_styles() {
        for style in 0..MAX_SERIES {
            for other in 0..style {
                assert_ne!(dashes(style), dashes(other));
                assert_ne!(marker(style), marker(other));
                assert_ne!(HATCHES.get(style.wrapping_sub(1)), HATCHES.get(other.wrapping_sub(1)));
            }
            assert_eq!(hatch(style).is_some(), style > 0);
        }
        assert_eq!(hatch(MAX_SERIES), None);
    }
}
