//! Reads credential files. Error messages never contain their content, which may be secret.

use base::text_file::{TextFileError, read_text_file};
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum CredentialFileError {
    #[error("can't read {0}: {1}")]
    Unreadable(PathBuf, TextFileError),
    #[error("{0}, line {1}: {2}")]
    BadLine(PathBuf, usize, String),
    #[error("{0}: {1}")]
    BadContent(PathBuf, String),
}

pub(crate) fn read_text(file: &Path) -> Result<String, CredentialFileError> {
    read_text_file(file).map_err(|error| CredentialFileError::Unreadable(file.to_owned(), error))
}

/// Lines with their numbers, without comments and empty lines.
pub(crate) fn read_lines(file: &Path) -> Result<Vec<(usize, String)>, CredentialFileError> {
    let text = read_text(file)?;
    let lines = text.lines().enumerate().map(|(at, line)| (at + 1, line.trim().to_owned()));
    Ok(lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).collect())
}
