//! Paths that begin with `~/`. A shell expands them only where they begin a word, so neither after
//! `--data=` nor in a file.

use base::home::expand_path;

use crate::tree::{
    SettingValue,
    error::{InvalidSetting, SECRET_KEYS},
};

/// Replaces `~` at the beginning of each path in the settings. A secret may begin with anything.
pub(crate) fn expand_settings(tree: &mut SettingValue) -> Vec<InvalidSetting> {
    let mut errors = Vec::new();
    for section in tree.entries_mut() {
        for entry in section.value.entries_mut() {
            let key = format!("{}.{}", section.key, entry.key);
            if SECRET_KEYS.contains(&key.as_str()) {
                continue;
            }
            if let Err(error) = expand_value(&mut entry.value) {
                errors.push(error.in_section(&key));
            }
        }
    }
    errors
}

fn expand_value(value: &mut SettingValue) -> Result<(), InvalidSetting> {
    match value {
        SettingValue::Text(text) if text.starts_with('~') => {
            let path = expand_path(text.as_bytes()).and_then(|path| String::from_utf8(path).ok());
            let expected = "an absolute path, or ~/ for your own home directory";
            *text = path.ok_or_else(|| InvalidSetting::new(expected))?;
        }
        SettingValue::List(list) => {
            for value in list {
                if let SettingValue::Text(text) = value {
                    expand_list_entry(text);
                }
            }
        }
        _ => {}
    }
    Ok(())
}

/// Expands `~/DIRECTORY` and `NAME=~/DIRECTORY`. Any other entry stays: it may be no path.
fn expand_list_entry(text: &mut String) {
    let start = if text.starts_with("~/") { Some(0) } else { text.find("=~/").map(|at| at + 1) };
    let Some((name, path)) = start.and_then(|start| text.split_at_checked(start)) else { return };
    if let Some(Ok(path)) = expand_path(path.as_bytes()).map(String::from_utf8) {
        *text = format!("{name}{path}");
    }
}
