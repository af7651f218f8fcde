//! Servers of other projects: caches as upstreams of a node (buildbox-casd, moto's S3 server), and
//! nginx in front of one. `scripts/install all` installs them.

use super::{POLL_INTERVAL, START_TIMEOUT, free_port};
use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    path::PathBuf,
    process::{Child, Command, Stdio},
    thread,
    time::Instant,
};
use tempfile::TempDir;

/// The bucket that an S3 server has.
pub const BUCKET: &str = "cache";

/// A server on loopback with its data in a directory of its own, killed when it is dropped.
pub struct CacheServer {
    child: Child,
    port: u16,
    _directory: TempDir,
}

impl CacheServer {
    /// Starts buildbox-casd, a REAPI cache.
    #[must_use]
    pub fn start_casd() -> Self {
        let mut command = Command::new(installed_program("buildstream", "buildbox-casd"));
        let (port, directory) = (free_port(), tempfile::tempdir().expect("a directory"));
        command.args(["--bind", &format!("127.0.0.1:{port}"), "--reserved", "1M"]);
        command.arg(directory.path());
        Self::spawn(command, port, directory)
    }

    /// Starts an S3 server with one bucket.
    #[must_use]
    pub fn start_s3() -> Self {
        let mut command = Command::new(installed_program("s3", "moto_server"));
        let (port, directory) = (free_port(), tempfile::tempdir().expect("a directory"));
        command.args(["-H", "127.0.0.1", "-p", &port.to_string()]).current_dir(directory.path());
        let server = Self::spawn(command, port, directory);
        let response = server.http_request(&format!("PUT /{BUCKET}"));
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        server
    }

    /// Starts nginx with these `location` blocks.
    #[must_use]
    pub fn start_nginx(locations: &str) -> Self {
        let (port, directory) = (free_port(), tempfile::tempdir().expect("a directory"));
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {kind};\n"))
            .concat();
        let config = format!(
            "daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}\n\
             http {{\naccess_log off;\n{temporary}\
             server {{\nlisten 127.0.0.1:{port};\n{locations}\n}}\n}}\n"
        );
        let file = directory.path().join("nginx.conf");
        fs::write(&file, config).expect("the file is written");
        let mut command = Command::new(installed_program("ccache", "nginx"));
        command.args(["-e", "stderr", "-p"]).arg(directory.path()).arg("-c").arg(file);
        Self::spawn(command, port, directory)
    }

    fn spawn(mut command: Command, port: u16, directory: TempDir) -> Self {
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let child = command.spawn().expect("the server can be started");
        let server = Self { child, port, _directory: directory };
        let started = Instant::now();
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            assert!(started.elapsed() < START_TIMEOUT, "{command:?} does not listen");
            thread::sleep(POLL_INTERVAL);
        }
        server
    }

    /// Where it listens, as HOST:PORT.
    #[must_use]
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The settings of a node that has this S3 server as its upstream: `BACKING__URL` and
    /// `BACKING__OPTIONS`.
    #[must_use]
    pub fn s3_settings(&self) -> [(&'static str, String); 2] {
        let options = format!(
            "aws_endpoint=http://{},aws_region=us-east-1,aws_access_key_id=key,\
             aws_secret_access_key=secret,allow_http=true",
            self.address()
        );
        [("BACKING__URL", format!("s3://{BUCKET}/of/tests")), ("BACKING__OPTIONS", options)]
    }

    /// Sends an HTTP request without a body, as `GET /path`, and returns the whole response.
    #[must_use]
    pub fn http_request(&self, method_and_path: &str) -> String {
        let mut connection = TcpStream::connect(("127.0.0.1", self.port)).expect("it listens");
        let host = self.address();
        let headers = format!("Host: {host}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
        write!(connection, "{method_and_path} HTTP/1.1\r\n{headers}").expect("it reads");
        let mut response = String::new();
        connection.read_to_string(&mut response).expect("it responds");
        response
    }

    /// Sends SIGKILL and waits until the server is gone.
    pub fn kill(&mut self) {
        // An error means that it has exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for CacheServer {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The path of a program that `scripts/install TOOL` installed, or that is in PATH.
pub fn installed_program(tool: &str, program: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut in_path = std::env::split_paths(&path).map(|directory| directory.join(program));
    let found = find_installed_program(tool, program);
    let found = found.or_else(|| in_path.find(|candidate| candidate.is_file()));
    found.unwrap_or_else(|| panic!("no {program}: run scripts/install {tool}"))
}

/// The program if `scripts/install TOOL` has installed it.
#[must_use]
pub fn find_installed_program(tool: &str, program: &str) -> Option<PathBuf> {
    let home = PathBuf::from(std::env::var_os("HOME")?);
    let installed = home.join(".local/share/ringforge").join(tool).join("bin").join(program);
    installed.is_file().then_some(installed)
}
