//! What `init`, `invite` and `login` of 1.0.0 wrote.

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
