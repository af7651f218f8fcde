//! Reads `commands.sh`: a table of differences, then commands.

/// The file.
const COMMANDS: &str = include_str!("commands.sh");
/// The row of the table for inputs.
const INPUTS: &str = "inputs";

/// A command that people run in their actions.
pub(crate) struct OrdinaryCommand {
    pub(crate) name: String,
    /// The programs that it needs.
    pub(crate) programs: Vec<String>,
    pub(crate) script: String,
    /// `None` if it does the same on a node as in Bazel's sandbox.
    pub(crate) difference: Option<Difference>,
}

/// Why a command does not do the same.
#[derive(PartialEq)]
pub(crate) enum Difference {
    /// It needs inputs that are files. The node has to do what Bazel's sandbox does with copies.
    Inputs,
    /// A row of the table, and what the action's standard error says of it on the node.
    Listed { name: String, says: String },
}

impl OrdinaryCommand {
    /// All commands, in their order.
    pub(crate) fn all() -> Vec<Self> {
        COMMANDS.split("\n## [").skip(1).map(Self::parse).collect()
    }

    /// Parses a block without its first characters: `PROGRAM…] NAME`, then perhaps
    /// `# differs: ROW: STDERR`, then the script.
    fn parse(block: &str) -> Self {
        let (programs, rest) = block.split_once("] ").expect("## [PROGRAMS] NAME");
        let (name, script) = rest.split_once('\n').expect("a command below its name");
        let first_line = script.lines().next().unwrap_or_default();
        let difference = first_line.strip_prefix("# differs: ").map(|text| {
            let (name, says) = text.split_once(": ").unwrap_or((text, ""));
            if name == INPUTS {
                return Difference::Inputs;
            }
            Difference::Listed { name: name.to_owned(), says: says.to_owned() }
        });
        Self {
            name: name.to_owned(),
            programs: programs.split_whitespace().map(str::to_owned).collect(),
            script: script.to_owned(),
            difference,
        }
    }

    /// The row of the table that explains why it does not do the same.
    pub(crate) fn difference_name(&self) -> Option<&str> {
        match &self.difference {
            Some(Difference::Inputs) => Some(INPUTS),
            Some(Difference::Listed { name, .. }) => Some(name),
            None => None,
        }
    }
}

/// The table of differences, as docs/reference/execution.md has it.
pub(crate) fn table() -> String {
    let rows = COMMANDS.lines().filter_map(|line| line.strip_prefix("# |"));
    rows.map(|row| format!("|{row}\n")).collect()
}
