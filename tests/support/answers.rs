//! Makes runs of one action differ in a known order: each run reads the next answer from a server.

use std::{
    io::Write,
    net::TcpListener,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

/// The setting with which actions reach the server.
pub const WITH_NETWORK: (&str, &str) = ("SANDBOX__NETWORK", "true");

/// A server on the loopback interface.
pub struct Answers {
    /// Bash commands that set the variable `answer`.
    pub script: String,
    asked: Arc<AtomicUsize>,
}

impl Answers {
    /// Serves these answers, and then the last one again. A run that gets an empty one hangs.
    #[must_use]
    pub fn start(answers: &'static [&'static str]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = listener.local_addr().expect("a bound socket").port();
        let asked = Arc::new(AtomicUsize::new(0));
        let counter = asked.clone();
        thread::spawn(move || {
            let mut hanging = Vec::new();
            for mut connection in listener.incoming().flatten() {
                match answers[counter.fetch_add(1, Ordering::SeqCst).min(answers.len() - 1)] {
                    "" => hanging.push(connection),
                    answer => drop(writeln!(connection, "{answer}")),
                }
            }
        });
        Self { script: format!("exec 3<> /dev/tcp/127.0.0.1/{port}; read -r answer <&3"), asked }
    }

    /// How many runs have asked.
    #[must_use]
    pub fn asked(&self) -> usize {
        self.asked.load(Ordering::SeqCst)
    }

    /// A job that reads an answer and continues with `script`.
    #[must_use]
    pub fn job(&self, script: &str) -> crate::action::Job {
        crate::action::Job::new(&["/bin/bash", "-ec", &format!("{}; {script}", self.script)])
    }
}
