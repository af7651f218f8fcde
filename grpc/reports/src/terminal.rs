//! Turns output with ANSI escape sequences into the styled text that a terminal would keep.
//!
//! Compilers set colors; Bazel and progress bars also move the cursor and erase lines. The screen
//! has no width and never scrolls, so time and memory are linear in the length of the output.

use anstyle::{Ansi256Color, RgbColor};
use anstyle_lossy::{palette::VGA, rgb_to_ansi, xterm_to_ansi};
use anstyle_parse::{Params, Parser, Perform, Utf8Parser};
use serde::Serialize;
use std::borrow::Cow;

/// Text beyond this many spans has no style.
const SPANS_MAX: usize = 20_000;
/// Further lines count as one.
const LINES_MAX: usize = 10_000;
/// Cells that cursor movement and erasing may fill with spaces, in all.
const BLANKS_MAX: usize = 256 << 10;

/// Text of one style.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Span {
    /// CSS classes; empty for plain text.
    class: String,
    text: String,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Style {
    /// One of the 16 ANSI colors.
    foreground: Option<u8>,
    background: Option<u8>,
    is_bold: bool,
    is_faint: bool,
    is_italic: bool,
    is_underlined: bool,
}

type Cell = (char, Style);

#[derive(Default)]
struct Screen {
    lines: Vec<Vec<Cell>>,
    row: usize,
    column: usize,
    style: Style,
    blanks: usize,
}

pub fn spans(output: &str) -> Vec<Span> {
    let mut screen = Screen { lines: vec![Vec::new()], ..Screen::default() };
    for line in output.split_inclusive('\n') {
        // A new parser for each line, so that an unterminated sequence hides no later line.
        let mut parser = Parser::<Utf8Parser>::new();
        let text = line.strip_suffix('\n');
        text.unwrap_or(line).bytes().for_each(|byte| parser.advance(&mut screen, byte));
        if text.is_some() {
            screen.next_line();
        }
    }
    screen.into_spans()
}

/// The spans of each line.
pub fn lines(output: &str) -> Vec<Vec<Span>> {
    let (mut lines, mut line) = (Vec::new(), Vec::new());
    for Span { class, text } in spans(output) {
        let mut rest = &*text;
        while let Some(end) = rest.find('\n').filter(|_| lines.len() < LINES_MAX) {
            line.push(Span { class: class.clone(), text: rest[..=end].to_owned() });
            lines.push(std::mem::take(&mut line));
            rest = &rest[end + 1..];
        }
        line.extend((!rest.is_empty()).then(|| Span { class, text: rest.to_owned() }));
    }
    lines.extend((!line.is_empty()).then_some(line));
    lines
}

/// The text that a terminal would keep, without its styles.
pub fn plain_text(output: &[u8]) -> String {
    spans(&String::from_utf8_lossy(output)).into_iter().map(|span| span.text).collect()
}

/// All that a line prints, whatever the cursor does.
pub fn without_escapes(line: &[u8]) -> String {
    struct Printed(String);
    impl Perform for Printed {
        fn print(&mut self, letter: char) {
            self.0.push(letter);
        }

        fn execute(&mut self, byte: u8) {
            self.0.extend((byte == b'\t').then_some('\t'));
        }
    }
    let (mut parser, mut printed) = (Parser::<Utf8Parser>::new(), Printed(String::new()));
    line.iter().for_each(|byte| parser.advance(&mut printed, *byte));
    printed.0
}

impl Screen {
    fn next_line(&mut self) {
        (self.row, self.column) = (self.row + 1, 0);
        if self.row == self.lines.len() {
            self.lines.push(Vec::new());
        }
    }

    /// Whether `count` more cells may be blanked.
    fn take_blanks(&mut self, count: usize) -> bool {
        self.blanks = self.blanks.saturating_add(count);
        self.blanks <= BLANKS_MAX
    }

    fn erase_in_line(&mut self, mode: u16) {
        let before_cursor = self.lines[self.row].len().min(self.column + 1);
        match mode {
            0 => self.lines[self.row].truncate(self.column),
            1 if self.take_blanks(before_cursor) => {
                self.lines[self.row][..before_cursor].fill((' ', Style::default()));
            }
            2 => self.lines[self.row].clear(),
            _ => {}
        }
    }

    fn into_spans(mut self) -> Vec<Span> {
        while self.lines.last().is_some_and(Vec::is_empty) {
            self.lines.pop();
        }
        let mut spans: Vec<Span> = Vec::new();
        let mut current = None;
        for line in self.lines {
            for (letter, style) in line.into_iter().chain([('\n', Style::default())]) {
                let style = if spans.len() < SPANS_MAX { style } else { Style::default() };
                if current.replace(style) != Some(style) {
                    spans.push(Span { class: style.classes(), text: String::new() });
                }
                spans.last_mut().into_iter().for_each(|span| span.text.push(letter));
            }
        }
        spans
    }
}

impl Perform for Screen {
    fn print(&mut self, letter: char) {
        let gap = self.column.saturating_sub(self.lines[self.row].len());
        if gap > 0 && !self.take_blanks(gap) {
            self.column -= gap;
        }
        let line = &mut self.lines[self.row];
        if line.len() <= self.column {
            line.resize(self.column + 1, (' ', Style::default()));
        }
        line[self.column] = (letter, self.style);
        self.column += 1;
    }

    fn execute(&mut self, byte: u8) {
        match byte {
            b'\r' => self.column = 0,
            b'\t' => self.print('\t'),
            0x08 => self.column = self.column.saturating_sub(1),
            _ => {}
        }
    }

    fn csi_dispatch(&mut self, params: &Params, intermediates: &[u8], ignore: bool, action: u8) {
        if ignore || !intermediates.is_empty() {
            return;
        }
        let first = params.iter().flatten().next().copied().unwrap_or_default();
        let distance = usize::from(first.max(1));
        match action {
            b'm' => self.style.apply(params),
            b'A' | b'F' => self.row = self.row.saturating_sub(distance),
            b'B' | b'E' => self.row = (self.row + distance).min(self.lines.len() - 1),
            b'C' => self.column += distance,
            b'D' => self.column = self.column.saturating_sub(distance),
            b'G' => self.column = distance - 1,
            b'K' => self.erase_in_line(first),
            // The other modes clear the screen, whose lines a terminal keeps as scrollback.
            b'J' if first == 0 => {
                self.erase_in_line(0);
                self.lines.truncate(self.row + 1);
            }
            _ => {}
        }
        if matches!(action, b'E' | b'F') {
            self.column = 0;
        }
    }
}

impl Style {
    /// Applies a Select Graphic Rendition sequence.
    fn apply(&mut self, params: &Params) {
        let mut params = params.iter();
        while let Some(param) = params.next() {
            let code = param.first().and_then(|code| u8::try_from(*code).ok()).unwrap_or(u8::MAX);
            // An extended color follows after colons, or after semicolons as further parameters.
            let mut extended = || match *param {
                [_] => extended_color(params.by_ref().flatten().copied()),
                [_, 2, _color_space, r, g, b] => extended_color([2, r, g, b].into_iter()),
                _ => extended_color(param.iter().skip(1).copied()),
            };
            match code {
                0 => *self = Self::default(),
                1 => self.is_bold = true,
                2 => self.is_faint = true,
                3 | 23 => self.is_italic = code == 3,
                4 | 24 => self.is_underlined = code == 4,
                22 => (self.is_bold, self.is_faint) = (false, false),
                30..=37 => self.foreground = Some(code - 30),
                38 => self.foreground = extended(),
                39 => self.foreground = None,
                40..=47 => self.background = Some(code - 40),
                48 => self.background = extended(),
                49 => self.background = None,
                90..=97 => self.foreground = Some(code - 90 + 8),
                100..=107 => self.background = Some(code - 100 + 8),
                _ => {}
            }
        }
    }

    fn classes(self) -> String {
        let flags = [
            (self.is_bold, "bold"),
            (self.is_faint, "faint"),
            (self.is_italic, "italic"),
            (self.is_underlined, "underline"),
        ];
        let flags = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, name)| name.into());
        let foreground = self.foreground.map(|color| format!("fg{color}"));
        let background = self.background.map(|color| format!("bg{}", color % 8));
        flags.chain(foreground).chain(background).collect::<Vec<String>>().join(" ")
    }
}

/// The ANSI color nearest to `5;INDEX` or `2;R;G;B`. The content security policy forbids inline
/// styles, so each color needs a class.
fn extended_color(mut values: impl Iterator<Item = u16>) -> Option<u8> {
    let mut next = || u8::try_from(values.next()?).ok();
    let color = match next()? {
        5 => xterm_to_ansi(Ansi256Color(next()?), VGA),
        2 => rgb_to_ansi(RgbColor(next()?, next()?, next()?), VGA),
        _ => return None,
    };
    Some(Ansi256Color::from_ansi(color).index())
}

/// Some versions of Bazel send each byte of a UTF-8 text as one Latin-1 character.
pub fn repair_utf8(text: &str) -> Cow<'_, str> {
    let repaired = || {
        let bytes = text.chars().map(|letter| u8::try_from(letter).ok());
        String::from_utf8(bytes.collect::<Option<_>>()?).ok()
    };
    if text.is_ascii() { text.into() } else { repaired().map_or(text.into(), Cow::Owned) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Styled text as `[classes:text]`.
    fn shown(output: &str) -> String {
        let show = |Span { class, text }| match &*class {
            "" => text,
            _ => format!("[{class}:{text}]"),
        };
        spans(&output.replace('^', "\x1b")).into_iter().map(show).collect()
    }

    #[test]
    fn the_text_is_what_a_terminal_keeps() {
        for (output, expected) in [
            ("", ""),
            ("ü\tb\r\n\nc", "ü\tb\n\nc\n"),
            ("^[01m^[Ka.c:^[m^[K ^[01;31merror:^[m no", "[bold:a.c:] [bold fg1:error:] no\n"),
            ("^[38;5;9;1ma^[38;2;0;170;0mb^[0m", "[bold fg9:a][bold fg2:b]\n"),
            ("^[38:2::0:170:0;44ma^[39;49mb", "[fg2 bg4:a]b\n"),
            ("10 %\r100 %\n", "100 %\n"),
            ("INFO\n[1 / 2] a\n    b\n\r^[1A^[K\r^[1A^[KDone\n", "INFO\nDone\n"),
            ("a\nb\nc^[2F^[Jd", "d\n"),
            ("^[9Aa^[9B^[2Cb\x08c", "a  c\n"),
            ("^]8;;http://a^\\link^]8;;^\\ ^[?25l^[2J\x07", "link \n"),
            ("^]0;unterminated\nerror", "\nerror\n"),
        ] {
            assert_eq!(shown(output), expected, "{output:?}");
        }
    }

    #[test]
    fn cursor_movement_and_styles_are_limited() {
        assert!(shown(&"^[65535Cx\n".repeat(1000)).len() <= BLANKS_MAX + 2000);
        let spans = spans(&"\x1b[31ma\x1b[32mb".repeat(SPANS_MAX));
        assert_eq!(spans.len(), SPANS_MAX + 1);
        assert_eq!(spans.iter().map(|span| span.text.len()).sum::<usize>(), 2 * SPANS_MAX + 1);
    }
}
