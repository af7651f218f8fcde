//! Rust source as the rules read it: without comments and literals. This is no parser, and no rule
//! may need one.

/// `text` with comments and literals blanked out; every line stays where it was.
pub(crate) fn code(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let mut code = String::with_capacity(text.len());
    let mut at = 0;
    while at < chars.len() {
        let in_word = at > 0 && is_word(chars[at - 1]);
        let blank = blank_len(&chars[at..], in_word);
        let kept = |c: char| if blank == 0 || c == '\n' { c } else { ' ' };
        let next = at + blank.max(1);
        code.extend(chars[at..next].iter().map(|&c| kept(c)));
        at = next;
    }
    code
}

/// How many characters of `rest` are one comment or literal; 0 if it starts with neither.
fn blank_len(rest: &[char], in_word: bool) -> usize {
    match rest {
        ['/', '/', ..] => rest.iter().position(|&c| c == '\n').unwrap_or(rest.len()),
        ['/', '*', ..] => block_comment_len(rest),
        ['"', ..] => quoted_len(rest, '"'),
        ['r', ..] if !in_word => raw_string_len(rest),
        ['\'', '\\', ..] | ['\'', _, '\'', ..] => quoted_len(rest, '\''),
        _ => 0, // what else starts with an apostrophe is a lifetime
    }
}

fn block_comment_len(rest: &[char]) -> usize {
    let (mut depth, mut at) = (0, 0);
    while at < rest.len() {
        match rest[at..] {
            ['/', '*', ..] => (depth, at) = (depth + 1, at + 2),
            ['*', '/', ..] if depth == 1 => return at + 2,
            ['*', '/', ..] => (depth, at) = (depth - 1, at + 2),
            _ => at += 1,
        }
    }
    rest.len()
}

fn quoted_len(rest: &[char], quote: char) -> usize {
    let mut at = 1;
    while at < rest.len() && rest[at] != quote {
        at += if rest[at] == '\\' { 2 } else { 1 };
    }
    rest.len().min(at + 1)
}

fn raw_string_len(rest: &[char]) -> usize {
    let hashes = rest[1..].iter().take_while(|&&c| c == '#').count();
    if rest.get(1 + hashes) != Some(&'"') {
        return 0;
    }
    let open = hashes + 2;
    let end = |at: usize| {
        let tail = &rest[at..];
        tail[0] == '"' && tail.len() > hashes && tail[1..=hashes].iter().all(|&c| c == '#')
    };
    (open..rest.len()).find(|&at| end(at)).map_or(rest.len(), |at| at + hashes + 1)
}

pub(crate) fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Whether `line` has `word`, not as a part of a longer one.
pub(crate) fn has_word(line: &str, word: &str) -> bool {
    line.match_indices(word).any(|(at, _)| {
        !line[..at].ends_with(is_word) && !line[at + word.len()..].starts_with(is_word)
    })
}

/// The numbers of the lines, counted from 1, on which `found` holds.
pub(crate) fn lines_where(text: &str, found: impl Fn(&str) -> bool) -> Vec<usize> {
    text.lines().enumerate().filter(|(_, line)| found(line)).map(|(at, _)| at + 1).collect()
}

#[test]
fn comments_and_literals_are_no_code() {
    let check = |text: &str, expect: &str| assert_eq!(code(text).trim_end(), expect, "{text}");
    check("let a = 1; // unsafe", "let a = 1;");
    check("a /* x /* y */ z */ b", "a                   b");
    check(r#"f("a \" b", c)"#, "f(        , c)");
    check(r##"f(r#"a " b"#, c)"##, "f(          , c)");
    check(r"f('\'', 'x', &'a str)", "f(    ,    , &'a str)");
    check("for_r\"x\"", "for_r");
    check("r#type", "r#type");
    check("\"a\nb\" c", "  \n   c");
    check("\"never closed", "");
}

#[test]
fn a_word_is_found_whole() {
    assert!(has_word("an unsafe block", "unsafe"));
    assert!(!has_word("unsafe_code", "unsafe"));
    assert!(!has_word("", "unsafe"));
}
