//! Real programs that need more of a machine than their own files: debuggers, terminals, settings
//! in /etc, a home. They work in an action as they do outside of it.

use proto::reapi::{Platform, platform::Property};
use ringforge_tests::{TOOLCHAIN_LINKS, action::Job, connected_node::own_node, require_root, skip};
use std::process::Command;

/// What a program needs to be tested, a script that uses it, and what the script prints. `sh` runs
/// `needs` outside of the sandbox first: not every machine has every program.
struct ProgramCase {
    needs: &'static str,
    script: &'static str,
    prints: &'static str,
}

const CASES: [ProgramCase; 15] = [
    ProgramCase {
        needs: "true",
        script: "echo 'int main(void) { return 0; }' >a.c; \
                 cc -fsanitize=address a.c; ./a.out; echo $?",
        prints: "0",
    },
    ProgramCase {
        needs: "true",
        script: "echo '#include <stdlib.h>\nint main(void) { return !malloc(9); }' >a.c; \
                 cc -O0 -fsanitize=address a.c; ./a.out 2>&1 | grep -o 'detected memory leaks'",
        prints: "detected memory leaks",
    },
    ProgramCase {
        needs: "gdb --version",
        script: "gdb -nx -batch -ex 'set confirm off' -ex starti -ex 'print 6 * 7' -ex kill \
                 /bin/true 2>&1 | tail -n 2",
        prints: "$1 = 42\n[Inferior 1 (process N) killed]",
    },
    ProgramCase {
        needs: "strace --version",
        script: "strace -f -o log sh -c '/bin/true; exit 3' || echo $?; \
                 grep -o 'exited with 3' log",
        prints: "3\nexited with 3",
    },
    ProgramCase {
        needs: "setarch -R true",
        script: "for i in 1 2; do setarch -R grep stack /proc/self/maps; done | uniq | wc -l",
        prints: "1",
    },
    ProgramCase {
        needs: "script --version",
        script: "script -qec 'tty; test -t 0 && echo terminal >/dev/tty' /dev/null </dev/null \
                 | tr -d '\\r'",
        prints: "/dev/pts/0\nterminal",
    },
    ProgramCase {
        needs: "python3 -c 'import pty'",
        script: "python3 -c 'import os; a, b = os.openpty(); \
                 os.write(a, b\"x\\n\"); print(os.read(b, 9))'",
        prints: "b'x\\n'",
    },
    ProgramCase {
        needs: "javac -version",
        script: "echo 'class A { public static void main(String[] a) throws Exception { \
                 javax.net.ssl.SSLContext.getDefault(); \
                 System.out.println(\"works\"); } }' >A.java; \
                 javac A.java && java A",
        prints: "works",
    },
    ProgramCase {
        needs: "test -s /etc/services -a -s /etc/protocols",
        script: "getent services https | tr -s ' '; getent protocols tcp | tr -s ' '",
        prints: "https 443/tcp\ntcp 6 TCP",
    },
    ProgramCase {
        needs: "true",
        script: "cd; pwd; echo x >~/x && cat ~/x; getent passwd $(id -un) | cut -d: -f6",
        prints: "/rf-home-7q2k\nx\n/rf-home-7q2k",
    },
    ProgramCase {
        needs: "git --version",
        script: "git config --global user.name Ada && git config user.name",
        prints: "Ada",
    },
    ProgramCase {
        needs: "test -e /etc/fonts/fonts.conf && fc-match sans",
        script: "fc-match sans 2>&1 | grep -c 'Cannot load'",
        prints: "0",
    },
    ProgramCase {
        needs: "test -e /etc/ssl/openssl.cnf && openssl version",
        script: "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=a \
                 -keyout k -out c 2>/dev/null; \
                 openssl x509 -in c -noout -subject",
        prints: "subject=CN = a",
    },
    ProgramCase {
        needs: "true",
        script: "df . | wc -l; head -c 9 /etc/mtab >/dev/null; echo $?",
        prints: "2\n0",
    },
    ProgramCase {
        needs: "true",
        script: "getconf _NPROCESSORS_CONF | grep -c '^[1-9]'",
        prints: "1",
    },
];

fn works_outside(command: &str) -> bool {
    let output = Command::new("sh").args(["-c", command]).output();
    output.is_ok_and(|output| output.status.success())
}

#[tokio::test]
async fn programs_work_as_outside_of_the_sandbox() {
    require_root!();
    let node = own_node(&[TOOLCHAIN_LINKS]).await;
    for case in CASES.iter().filter(|case| works_outside(case.needs)) {
        let script = format!("({}) 2>&1 | sed 's/process [0-9]*/process N/'", case.script);
        let printed = node.stdout(&Job::shell(&script)).await;
        assert_eq!(printed.trim_end(), case.prints, "{}", case.script);
    }
}

#[tokio::test]
async fn the_hosts_authorities_are_trusted_with_and_without_network() {
    const COUNT: &str = "import ssl; print(len(ssl.create_default_context().get_ca_certs()))";
    require_root!();
    let Ok(outside) = Command::new("python3").args(["-c", COUNT]).output() else {
        return skip("python3 is not installed");
    };
    let outside = String::from_utf8(outside.stdout).unwrap();
    let node = own_node(&[TOOLCHAIN_LINKS, ("SANDBOX__NETWORK_ON_REQUEST", "true")]).await;
    for network in ["true", "false"] {
        let mut job = Job::new(&["python3", "-c", COUNT]);
        let property = Property { name: "network".into(), value: network.into() };
        job.action.platform = Some(Platform { properties: vec![property] });
        assert_eq!(node.stdout(&job).await, outside, "network: {network}");
    }
}

#[tokio::test]
async fn links_of_the_toolchain_are_followed_unless_the_settings_forbid_it() {
    require_root!();
    // /tmp belongs to the sandbox.
    let directory = tempfile::tempdir_in("/opt").unwrap();
    let link = directory.path().join("settings");
    // Every machine has this file, and no default setting names it.
    std::os::unix::fs::symlink("/etc/login.defs", link).unwrap();
    let toolchain = format!("/usr, /bin, /lib, /lib64, {}", directory.path().display());
    for (follow, visible) in [("true", "/etc/login.defs\n"), ("false", "")] {
        let settings = [("SANDBOX__TOOLCHAIN", &*toolchain), ("SANDBOX__TOOLCHAIN_LINKS", follow)];
        let node = own_node(&settings).await;
        let job = Job::shell("ls /etc/login.defs 2>/dev/null || true");
        assert_eq!(node.stdout(&job).await, visible, "{follow}");
    }
}
