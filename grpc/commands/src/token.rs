//! Arguments of `ringforge token`.

/// The arguments of `ringforge token`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Prints the line on standard output, and the token on standard error.")]
pub(crate) struct TokenArguments {
    /// Name of the caller, as in auth.grants
    #[arg(value_name = "NAME")]
    pub(crate) name: String,
    /// Read the token from standard input instead of creating one
    #[arg(long)]
    pub(crate) stdin: bool,
}
