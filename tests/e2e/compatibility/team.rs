//! What `init`, `invite`, `join` and `login` of earlier versions wrote.

use ringforge_tests::{docs::Shell, repository_path, require_root};

#[test]
fn a_team_of_1_0_0_keeps_its_logins_and_grows_to_a_cluster() {
    require_root!();
    let archive = repository_path("tests/e2e/compatibility/dd0cacb7/team.tar.gz");
    let unpack = format!("tar xzf '{}'", archive.display());
    let script = r#"
        trap 'echo "failed: $BASH_COMMAND"' ERR
        grep -rl /tmp/team . | xargs sed -i "s,/tmp/team,$HOME,"
        openssl x509 -checkend 3600 -in ringforge-config/node.pem || ringforge renew
        export RINGFORGE__EXECUTION__ENABLED=false
        ringforge serve >first.log 2>&1 & wait_for first.log
        ringforge status | grep token:alice
        ringforge status | grep 'for every project'
        echo '{"uri": "https://localhost:18980/a.Service"}' | ringforge get | grep -q 'Bearer rf_'
        ringforge invite --machine >machine
        kill $!; wait
        ringforge serve >again.log 2>&1 & wait_for again.log
        ringforge status | grep token:alice
        mkdir second; cd second
        ringforge join --listen 127.0.0.2:18980 <../machine
        ringforge serve >log 2>&1 & wait_for log
        sed s/localhost/127.0.0.2/ ../jenkins | ringforge login | grep token:jenkins
        ringforge status --node localhost:18980 | grep token:alice
    "#;
    Shell::default().run_in_own_network(&(unpack + script));
}

#[test]
fn a_joined_cluster_of_1_1_0_keeps_its_tokens_and_its_workspace_login() {
    require_root!();
    let archive = repository_path("tests/e2e/compatibility/ba114e3f/joined.tar.gz");
    let unpack = format!("tar xzf '{}'", archive.display());
    let script = r#"
        trap 'echo "failed: $BASH_COMMAND"' ERR
        grep -rl /tmp/team . | xargs sed -i "s,/tmp/team,$HOME,"
        if ! openssl x509 -checkend 3600 -in ringforge-config/node.pem; then
            cp ringforge-config/ca.key second/ringforge-config
            ringforge renew; (cd second; ringforge renew; rm ringforge-config/ca.key)
        fi
        export RINGFORGE__EXECUTION__ENABLED=false
        ringforge serve >log 2>&1 &
        (cd second; exec ringforge serve >log 2>&1) & wait_for second/log; wait_for log
        cd project
        until ringforge status | grep token:alice; do sleep 0.05; done
        ringforge status | grep "Bazel uses it in $PWD"
        echo '{"uri": "https://127.0.0.1:18980/a.Service"}' | ringforge get | grep -q 'Bearer rf_'
        cd ..
        ringforge login <bob && exit 1
        ringforge members | grep alice
        ringforge members | grep bob && exit 1
        ringforge invite carol | sed s/127.0.0.1/127.0.0.2/ >carol
        until ringforge login <carol | grep token:carol; do sleep 0.05; done
        # BoringSSL refuses this CA's certificates that have an address.
        hosts() { openssl s_client -connect 127.0.0.1:18980 "$@" </dev/null | openssl x509 -text; }
        ringforge renew --host localhost
        until hosts -servername localhost | grep 'DNS:localhost$'; do sleep 0.05; done
        until hosts -noservername | grep 'DNS:localhost, IP Address:127'; do sleep 0.05; done
        cd project; ringforge logout; ! ringforge status | grep token:alice
    "#;
    Shell::default().run_in_own_network(&(unpack + script));
}
