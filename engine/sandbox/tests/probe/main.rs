//! The program of the escape tests. Outside the sandbox it is the spawner, inside it tries to
//! escape. It prints what happened; the tests decide whether that is right.

mod attempts;
mod exhaustion;
#[cfg(target_arch = "x86_64")]
mod foreign_calls;
mod neighbours;

use std::fs;
use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::process::Command;

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let rest: Vec<&str> = arguments.iter().skip(1).map(String::as_str).collect();
    match rest[..] {
        [sandbox::SPAWNER_ARGUMENT] => {
            remove_layer(&arguments[0]);
            sandbox::spawner_main()
        }
        ["attempts", port] => attempts::try_everything(port.parse().expect("a port")),
        ["listen", port] => neighbours::listen_abstract(port.parse().expect("a port")),
        ["lock"] => neighbours::lock_input(),
        ["keep"] => neighbours::keep_outputs_open(),
        ["denied"] => {
            for (name, errno) in sandbox::denied_call_errnos() {
                println!("{name} {errno}");
            }
        }
        ["descriptors"] => print_descriptors(),
        ["environment"] => {
            for (name, value) in std::env::vars() {
                println!("{name}={value}");
            }
        }
        ["processes"] => print_processes(),
        ["bomb"] => exhaustion::fork_until_refused(),
        ["fill", path] => exhaustion::fill_file(path),
        ["fill-nameless", directory] => exhaustion::fill_unlinked_files(directory),
        ["hoard", kind] => exhaustion::fill_memory(kind),
        ["connection"] => leave_connection(),
        ["sleep"] => std::thread::sleep(std::time::Duration::from_secs(600)),
        ["tree"] => start_process_tree(),
        ["daemon"] => leave_daemon(),
        ref other => panic!("what is {other:?}?"),
    }
}

/// A test that switches off a layer starts the spawner by the name `without-LAYER`.
#[cfg(debug_assertions)]
fn remove_layer(program: &str) {
    let Some((_, name)) = program.rsplit_once("without-") else { return };
    let layer = sandbox::SecurityLayer::ALL.into_iter().find(|layer| format!("{layer:?}") == name);
    layer.expect("the name of a layer").disable();
}

/// A release build has all layers.
#[cfg(not(debug_assertions))]
const fn remove_layer(_: &str) {}

/// Prints the open descriptors. The highest one belongs to this listing.
fn print_descriptors() {
    let mut names: Vec<u32> = fs::read_dir("/proc/self/fd")
        .expect("a listing")
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .collect();
    names.sort_unstable();
    names.pop();
    println!("{names:?}");
}

fn print_processes() {
    let mut names: Vec<u32> = fs::read_dir("/proc")
        .expect("a listing")
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .collect();
    names.sort_unstable();
    println!("{names:?} self {}", std::process::id());
}

fn start_self(mode: &str) -> std::io::Result<std::process::Child> {
    Command::new("/proc/self/exe").arg(mode).spawn()
}

/// Prints the number of connections in TIME_WAIT, before and after it leaves one.
fn leave_connection() {
    let lingering = || {
        let counts = fs::read_to_string("/proc/net/sockstat").expect("counts");
        let mut words = counts.split_whitespace().skip_while(|word| *word != "tw").skip(1);
        words.next().expect("a count").to_owned()
    };
    let before = lingering();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let mut near = TcpStream::connect(listener.local_addr().expect("its address")).expect("itself");
    let far = listener.accept().expect("itself").0;
    drop(far);
    // This end sees that the other end was closed.
    assert_eq!(near.read(&mut [0]).expect("an end"), 0);
    drop(near);
    println!("{before} {}", lingering());
}

/// Starts children and grandchildren that never end.
fn start_process_tree() {
    for _ in 0..3 {
        let _ = start_self("daemon");
    }
    println!("grown");
    std::thread::sleep(std::time::Duration::from_secs(600));
}

/// Leaves a process with its own session that ignores signals.
fn leave_daemon() {
    let script = "trap '' TERM HUP INT; sleep 600";
    let _ = Command::new("setsid").args(["sh", "-c", script]).spawn();
    println!("gone");
}
