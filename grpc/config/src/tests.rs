//! Tests from the text of a person to the settings of a node.

use base::settings::store::Durability;
use std::{fs, path::PathBuf, time::Duration};

use crate::{tree::SettingOrigin, *};

fn load(
    file: &str,
    text: &str,
    env: &[(&str, &str)],
    flags: SettingsFlags,
) -> Result<NodeSettings, String> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(file);
    fs::write(&path, text).unwrap();
    let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let shown = format!("{}/", directory.path().display());
    match NodeSettings::load(Some(&path), flags, env) {
        Ok(mut config) => {
            config.printed_yaml = config.printed_yaml.replace(&shown, "");
            Ok(config)
        }
        Err(error) => Err(error.to_string().replace(&shown, "")),
    }
}

fn yaml(text: &str) -> Result<NodeSettings, String> {
    load("node.yaml", text, &[], SettingsFlags::default())
}

fn variable(name: &str, value: &str) -> Result<NodeSettings, String> {
    load("node.yaml", "", &[(name, value)], SettingsFlags::default())
}

fn line(config: &NodeSettings, key: &str) -> String {
    let line = config.printed_yaml.lines().find(|line| line.trim_start().starts_with(key)).unwrap();
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn the_built_in_file_is_a_whole_configuration() {
    let config = NodeSettings::load(None, SettingsFlags::default(), std::iter::empty()).unwrap();
    assert_eq!(config.server.listen, "127.0.0.1:8980".parse().unwrap());
    assert_eq!(config.server.batch_bytes_max, (4 << 20) - (256 << 10));
    assert_eq!(config.store.directory, PathBuf::from("./data"));
    assert_eq!(config.store.segment_bytes, 64 << 20);
    assert_eq!(config.store.lease, Duration::from_secs(600));
    assert_eq!(config.cpus.data, CpuChoice::Auto);
    assert_eq!(config.execution.timeout_max, Duration::from_secs(24 * 3600));
    assert!(!config.execution.node_id.is_empty());
    assert_eq!(config.log.format, LogFormat::Text);
    assert!(
        config.printed_yaml.lines().all(|line| line.ends_with(':') || line.ends_with("# default"))
    );
}

#[test]
fn disks_have_a_path_and_a_limit_or_are_drained() {
    let config =
        yaml("store: {directory: /a, disks: [/b, '/c = 2TiB', /a=drain, /d=e/f]}").unwrap();
    let disks = config.store.all_disks();
    let disks = disks.iter().map(|it| (it.path.to_str().unwrap(), it.bytes_max, it.drains));
    let expected =
        [("/a", 0, true), ("/b", 0, false), ("/c", 2 << 40, false), ("/d=e/f", 0, false)];
    assert_eq!(disks.collect::<Vec<_>>(), expected);
    assert_eq!(yaml(&config.printed_yaml).unwrap().store.disks, config.store.disks);
    let many: Vec<_> = (0..24).map(|number| format!("/b{number}")).collect();
    for (disks, error) in [
        ("/b=much", "PATH, PATH=SIZE or PATH=drain"),
        ("{path: /b}", "store.disks"),
        ("/b=1MiB", "sizes of at least"),
        ("/b, /b/=drain", "/b/ only once"),
        ("/a/b", "/a/b is inside /a"),
        ("/a=drain", "at least one disk that is not drained"),
        ("=1TiB", "paths of directories"),
        (&many.join(", "), "at most 24 disks"),
        (&"/b".repeat(101), "at most 200 bytes"),
    ] {
        let refused = yaml(&format!("store: {{directory: /a, disks: [{disks}]}}")).err().unwrap();
        assert!(refused.contains(error), "{disks}: {refused}");
    }
}

#[test]
fn the_printed_form_reads_back_as_itself() {
    let text = "execution: {node_id: '007', timeout_max: '1h 30m'}\ncpus: {data: '0,2-3'}\n\
                server: {instances: ['true', main, 'a: b', '']}\n";
    let once = yaml(text).unwrap();
    let twice = yaml(&once.printed_yaml).unwrap();
    let values = |config: &NodeSettings| {
        let lines = config.printed_yaml.lines();
        lines.map(|line| line.split("  # ").next().unwrap().to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(values(&once), values(&twice));
    assert_eq!(twice.execution.node_id, "007");
    assert_eq!(twice.server.instances, ["true", "main", "a: b", ""]);
    assert_eq!(twice.cpus.data, CpuChoice::List(vec![0, 2, 3]));
}

#[test]
fn the_later_layer_wins_and_is_named() {
    let flags = SettingsFlags { listen: Some("[::1]:1".to_owned()), data: None, auth: None };
    let env = [("RINGFORGE__STORE__LEASE", "2m"), ("RINGFORGE__SERVER__LISTEN", "127.0.0.1:2")];
    let text = "\nstore:\n  lease: 1m\n  durability: sync\nserver:\n  listen: 127.0.0.1:3\n";
    let config = load("node.yaml", text, &env, flags).unwrap();
    assert_eq!(config.server.listen, "[::1]:1".parse().unwrap());
    assert_eq!(config.store.lease, Duration::from_secs(120));
    assert_eq!(config.store.durability, Durability::Sync);
    assert_eq!(line(&config, "lease"), "lease: 2m # env RINGFORGE__STORE__LEASE");
    assert_eq!(line(&config, "durability"), "durability: sync # node.yaml:4");
    assert_eq!(line(&config, "listen"), "listen: \"[::1]:1\" # flag --listen");
    assert_eq!(line(&config, "blob_bytes_max"), "blob_bytes_max: 16GiB # default");
}

#[test]
fn toml_means_what_yaml_means() {
    let toml = "server.instances = ['a', 'b']\n[store]\nsegment_bytes = 0x100000\n\
                small_blob_bytes_max = '4KiB'\n[execution]\nenabled = false\n";
    let yaml = "server: {instances: [a, b]}\nstore:\n  segment_bytes: 1048576\n  \
                small_blob_bytes_max: 4KiB\nexecution: {enabled: false}\n";
    let toml = load("node.toml", toml, &[], SettingsFlags::default()).unwrap();
    let yaml = load("node.yml", yaml, &[], SettingsFlags::default()).unwrap();
    assert_eq!(toml.server, yaml.server);
    assert_eq!(toml.store, yaml.store);
    assert_eq!(toml.execution, yaml.execution);
    assert_eq!(line(&toml, "small_blob"), "small_blob_bytes_max: 4KiB # node.toml:4");
}

#[test]
fn an_empty_file_or_section_says_nothing() {
    for text in ["", "# nothing\n", "server:\n", "server: {}\n", "---\nserver:\n  # listen: x\n"] {
        assert!(yaml(text).is_ok(), "{text:?}");
    }
}

#[test]
fn a_variable_is_typed_by_its_key() {
    let config = |name, value| variable(name, value).unwrap();
    let instances = |value| config("RINGFORGE__SERVER__INSTANCES", value).server.instances;
    assert_eq!(instances("a, b"), ["a", "b"]);
    assert_eq!(instances("[a, 'b,c']"), ["a", "b,c"]);
    assert_eq!(instances(""), [""; 0]);
    let peers = |value| config("RINGFORGE__CLUSTER__PEERS", value).cluster.peers;
    assert_eq!(peers("[::1]:1, [fe80::2]:2,a:3"), ["[::1]:1", "[fe80::2]:2", "a:3"]);
    assert_eq!(peers("[::1]:1"), ["[::1]:1"]);
    assert_eq!(peers("['[::1]:1', \"a:3\"]"), ["[::1]:1", "a:3"]);
    assert_eq!(peers("[a:3]"), ["a:3"]);
    assert_eq!(config("RINGFORGE__EXECUTION__NODE_ID", "007").execution.node_id, "007");
    assert_eq!(config("RINGFORGE__EXECUTION__NODE_ID", "'8'").execution.node_id, "8");
    assert!(config("RINGFORGE__SANDBOX__NETWORK", "true").sandbox.network);
    assert_eq!(config("RINGFORGE__EXECUTION__SLOTS", "3").execution.slots, 3);
    assert_eq!(config("RINGFORGE__CPUS__DATA", "4").cpus.data, CpuChoice::List(vec![4]));
    assert_eq!(config("RINGFORGE__STORE__BYTES_MAX", "1073741824").store.bytes_max, 1 << 30);
    assert_eq!(config("RINGFORGE__SERVER__STREAMS_MAX", "7").server.streams_max, 7);
}

#[test]
fn a_name_of_a_node_is_as_long_as_the_cluster_takes_it() {
    let longest = "n".repeat(base::settings::cluster::NODE_ID_BYTES_MAX);
    assert!(variable("RINGFORGE__EXECUTION__NODE_ID", &longest).is_ok());
    assert!(variable("RINGFORGE__EXECUTION__NODE_ID", &format!("{longest}n")).is_err());
}

#[test]
fn a_variable_of_a_kubernetes_service_is_not_ours() {
    assert!(variable("RINGFORGE_PORT", "tcp://10.0.0.1:8980").is_ok());
}

#[test]
fn a_variable_that_is_no_text_is_refused_only_if_it_is_ours() {
    assert!(variable("PATH", "/bin\u{fffd}").is_ok());
    let error = variable("RINGFORGE__STORE__DIRECTORY", "/srv\u{fffd}").unwrap_err();
    let expect = "env RINGFORGE__STORE__DIRECTORY: `store.directory`: expected UTF-8 text";
    assert!(error.starts_with(expect), "{error}");
}

#[test]
fn an_unknown_key_is_named_with_its_place_and_the_nearest_known_one() {
    let table = [
        (
            "server:\n  listn: x\n",
            "node.yaml:2: unknown key `server.listn`; did you mean `server.listen`?",
        ),
        ("\nsevrer:\n  a: 1\n", "node.yaml:2: unknown key `sevrer`; did you mean `server`?"),
        (
            "listen: 127.0.0.1:1\n",
            "node.yaml:1: unknown key `listen`; did you mean `server.listen`?",
        ),
        (
            "log:\n  colour: red\n",
            "node.yaml:2: unknown key `log.colour`; expected one of level, format",
        ),
    ];
    for (text, expect) in table {
        assert_eq!(yaml(text).unwrap_err(), expect);
    }
    assert_eq!(
        variable("RINGFORGE__STORE__LEESE", "1m").unwrap_err(),
        "env RINGFORGE__STORE__LEESE: unknown key `store.leese`; did you mean \
         `RINGFORGE__STORE__LEASE`?"
    );
    let toml = load("node.toml", "[store]\n\nleese = 1\n", &[], SettingsFlags::default());
    assert!(toml.unwrap_err().starts_with("node.toml:3: unknown key `store.leese`"));
}

#[test]
fn a_bad_value_is_named_with_its_place_and_what_was_expected() {
    let table = [
        ("server:\n  listen: here", "node.yaml:2: `server.listen`: expected HOST:PORT, like"),
        ("server: {listen: '::1:80'}", "node.yaml:1: `server.listen`: expected HOST:PORT, like"),
        ("server: {listen: ':80'}", "node.yaml:1: `server.listen`: expected HOST:PORT, like"),
        ("server: {listen: '1.2.3.4:99999'}", "node.yaml:1: `server.listen`: expected HOST:PORT"),
        ("server: 5", "node.yaml:1: `server`: expected a section with keys, found 5"),
        ("log: {level: {a: 1}}", "node.yaml:1: `log.level`: expected a value, found a section"),
        ("log: {level: loud}", "node.yaml:1: `log.level`: expected one of error, warn, info, "),
        ("log: {level: }", "node.yaml:1: `log.level`: expected one of error, warn, info, "),
        ("store: {lease: 5}", "node.yaml:1: `store.lease`: expected a duration: a number with a"),
        ("store: {lease: 2d}", "node.yaml:1: `store.lease`: expected 0s to 1day, found 2d"),
        ("store: {free_bytes_min: 1 parsec}", "node.yaml:1: `store.free_bytes_min`: expected a si"),
        ("store: {free_bytes_min: -1}", "node.yaml:1: `store.free_bytes_min`: expected a size"),
        ("store: {segment_bytes: 1KiB}", "node.yaml:1: `store.segment_bytes`: expected 1MiB to 1G"),
        (
            "store:\n  small_blob_bytes_max: 32MiB",
            "node.yaml:2: `store.small_blob_bytes_max`: expected at most 16MiB, a quarter of \
             store.segment_bytes, found 32MiB",
        ),
        ("store: {bytes_max: 1MiB}", "node.yaml:1: `store.bytes_max`: expected 0, or at least 4 s"),
        ("store: {directory: ''}", "node.yaml:1: `store.directory`: expected the path of a direc"),
        ("cpus: {shards: 65}", "node.yaml:1: `cpus.shards`: expected 0 to 64, found 65"),
        ("cpus: {data: 3-1}", "node.yaml:1: `cpus.data`: expected auto or a list of CPUs, like 0,"),
        ("cpus: {data: 0-64}", "node.yaml:1: `cpus.data`: expected at most 64 CPUs, the shard li"),
        ("cpus: {data: 99999999999-1}", "node.yaml:1: `cpus.data`: expected auto or a list of CP"),
        ("execution: {enabled: yes}", "node.yaml:1: `execution.enabled`: expected auto, true or f"),
        ("execution: {slots: many}", "node.yaml:1: `execution.slots`: expected auto or a whole n"),
        ("execution: {node_id: 'a:b'}", "node.yaml:1: `execution.node_id`: expected 1 to 128 let"),
        ("execution: {node_id: 12}", "node.yaml:1: `execution.node_id`: expected a string, found"),
        ("sandbox: {toolchain: [usr]}", "node.yaml:1: `sandbox.toolchain`: expected absolute path"),
        ("sandbox: {toolchain: [/]}", "node.yaml:1: `sandbox.toolchain`: expected absolute path"),
        ("sandbox: {toolchain: [/a/../b]}", "node.yaml:1: `sandbox.toolchain`: expected absolute"),
        ("sandbox: {images: [a]}", "node.yaml:1: `sandbox.images`: expected NAME=VALUE entries"),
        ("sandbox: {images: [a=b]}", "node.yaml:1: `sandbox.images`: expected IMAGE=DIRECTORY en"),
        ("sandbox: {images: [a=/b, a=/c]}", "node.yaml:1: `sandbox.images`: expected each image o"),
        ("sandbox: {toolchain: /usr}", "node.yaml:1: `sandbox.toolchain`: expected a list, like "),
        ("sandbox: {uid_first: 0}", "node.yaml:1: `sandbox.uid_first`: expected 1000 to 4"),
        ("server: {instances: [a/blobs]}", "node.yaml:1: `server.instances`: expected at most 1"),
        ("cluster: {advertise: '0.0.0.0:7946'}", "node.yaml:1: `cluster.advertise`: expected an a"),
        ("cluster: {advertise: '[::]:7946'}", "node.yaml:1: `cluster.advertise`: expected an addr"),
        (
            "cluster: {endpoint: '[::]:8980'}",
            "node.yaml:1: `cluster.endpoint`: expected the HOST:PORT at",
        ),
        (
            "cluster: {endpoint: '0.0.0.0:1'}",
            "node.yaml:1: `cluster.endpoint`: expected the HOST:PORT at",
        ),
        (
            "cluster: {endpoint: '10.0.0.1'}",
            "node.yaml:1: `cluster.endpoint`: expected the HOST:PORT at",
        ),
        ("server: {streams_max: 1.5}", "node.yaml:1: `server.streams_max`: expected a whole numb"),
    ];
    for (text, expect) in table {
        let error = yaml(text).unwrap_err();
        assert!(error.starts_with(expect), "{text}\n  {error}\n  {expect}");
        assert!(!error.contains('\n'), "{error}");
    }
}

#[test]
fn what_can_not_be_offered_to_actions_is_named() {
    for (key, value, expect) in [
        ("platform", "[pool]", "NAME=VALUE, NAME<=NUMBER or NAME=* entries, not `pool`"),
        ("platform", "['a=b', 'cpus<=4']", "property names that are not reserved, not `cpus`"),
        ("abandoned_runs", "no", "one of finish, cancel"),
        ("abandon_after", "1ms", "1s to 30days"),
    ] {
        let error = yaml(&format!("execution: {{{key}: {value}}}")).unwrap_err();
        let expect = format!("node.yaml:1: `execution.{key}`: expected {expect}, found ");
        assert!(error.starts_with(&expect), "{error}\n  {expect}");
    }
}

#[test]
fn devices_and_registries_are_named_in_one_form() {
    for (key, value, expect) in [
        ("devices", "kvm", "NAME=/dev/DEVICE or NAME+=/dev/DEVICE entries, not `kvm`"),
        ("image_registries", "debian", "HOST, HOST/PATH or HOST/PATH=URL entries"),
        ("image_registries", "r.example=ftp://a", "HOST, HOST/PATH or HOST/PATH=URL entries"),
        ("image_registries", "r.example/a?b", "HOST, HOST/PATH or HOST/PATH=URL entries"),
        ("image_registries", "r.example=https://me@a", "HOST, HOST/PATH or HOST/PATH=URL entries"),
    ] {
        let error = yaml(&format!("sandbox: {{{key}: ['{value}']}}")).unwrap_err();
        let expect = format!("node.yaml:1: `sandbox.{key}`: expected {expect}");
        assert!(error.starts_with(&expect), "{error}\n  {expect}");
    }
    let registries = "[docker.io/library, r.example/a, 'b.example=http://127.0.0.1:5000/']";
    let settings = yaml(&format!("sandbox: {{image_registries: {registries}}}")).unwrap();
    let found = settings.sandbox.image_registries.iter();
    let found: Vec<_> =
        found.map(|registry| (&*registry.name, registry.url.split_once("://").unwrap())).collect();
    let expected = [
        ("docker.io/library", ("https", "registry-1.docker.io")),
        ("r.example/a", ("https", "r.example")),
        ("b.example", ("http", "127.0.0.1:5000")),
    ];
    assert_eq!(found, expected);
}

#[test]
fn all_errors_are_reported_at_once_and_each_once() {
    let port = ("RINGFORGE__SERVER__PORT", "1");
    for (text, expected) in [
        (
            "server: {listn: x, streams_max: many, grace: 2d}\nstore:\n  lease: 5\n  \
             lease_goal: 60d",
            &[
                "node.yaml:1: unknown key `server.listn`",
                "node.yaml:1: `server.streams_max`: expected a whole number",
                "node.yaml:1: `server.grace`: expected 0s to 1day",
                "node.yaml:3: `store.lease`: expected a duration",
                "node.yaml:4: `store.lease_goal`: expected 0s to 30days",
                "env RINGFORGE__SERVER__PORT: unknown key",
            ][..],
        ),
        // A setting that is missing because its name is wrong contradicts nothing.
        (
            "tls: {certifcate: c, key: k, client_auth: verify, client_ca: a}\n\
             metrics: {tls: server}",
            &["node.yaml:1: unknown key `tls.certifcate`", "env RINGFORGE__SERVER__PORT: unknown"],
        ),
        (
            "server: {message_bytes_max: huge, batch_bytes_max: 100MiB}",
            &["node.yaml:1: `server.message_bytes_max`", "env RINGFORGE__SERVER__PORT: unknown"],
        ),
        (
            "auth: {jwks: keys.json}\nlog: {level: loud}",
            &[
                "node.yaml:1: `auth.jwt_issuer`: expected the issuer of the tokens",
                "node.yaml:2: `log.level`: expected one of",
                "env RINGFORGE__SERVER__PORT: unknown",
            ],
        ),
        // Nor does one that became a default because of another error.
        (
            "tls: {certificate: c, key: k}\ncluster: {listen: '127.0.0.1:1'}",
            &["node.yaml:1: `cluster.ca`: expected the CA", "env RINGFORGE__SERVER__PORT: unk"],
        ),
        (
            "tsl: {certificate: c, key: k}\nmetrics: {tls: server}",
            &["node.yaml:1: unknown key `tsl`", "env RINGFORGE__SERVER__PORT: unknown"],
        ),
        ("server: [", &["node.yaml:", "env RINGFORGE__SERVER__PORT: unknown"]),
    ] {
        let errors = load("node.yaml", text, &[port], SettingsFlags::default()).unwrap_err();
        let lines: Vec<_> = errors.lines().collect();
        assert_eq!(lines.len(), expected.len(), "{text}\n{errors}");
        for (line, expected) in lines.iter().zip(expected) {
            assert!(line.starts_with(expected), "{text}\n{errors}");
        }
    }
}

#[test]
fn a_path_may_begin_in_the_home_directory() {
    let home = std::env::home_dir().unwrap();
    let text = "store: {directory: ~/cache}\ncluster: {secret: ~/of sixteen characters}\n\
                sandbox: {toolchain: [/usr, ~/tools], images: [a=~/image]}\n";
    let config = yaml(text).unwrap();
    assert_eq!(config.store.directory, home.join("cache"));
    assert_eq!(config.sandbox.toolchain, ["/usr".into(), home.join("tools")]);
    assert_eq!(config.cluster.secret, "~/of sixteen characters");
    let image = format!("images: [\"a={}/image\"]", home.display());
    assert!(config.printed_yaml.contains(&image), "{}", config.printed_yaml);
    let flags = SettingsFlags { data: Some("~/data".to_owned()), ..SettingsFlags::default() };
    let config = load("node.yaml", text, &[], flags).unwrap();
    assert_eq!(config.store.directory, home.join("data"));
    let error = yaml("store: {directory: ~alice/cache}").unwrap_err();
    let expected =
        "node.yaml:1: `store.directory`: expected an absolute path, or ~/ for your own home";
    assert!(error.starts_with(expected), "{error}");
}

#[test]
fn a_file_may_be_saved_as_windows_does() {
    let directory = tempfile::tempdir().unwrap();
    let load = |name: &str, bytes: &[u8]| {
        let path = directory.path().join(name);
        fs::write(&path, bytes).unwrap();
        NodeSettings::load(Some(&path), SettingsFlags::default(), std::iter::empty())
    };
    let text = "\u{feff}log:\r\n  level: warn\r\n";
    let utf16: Vec<_> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (name, bytes) in [("node.YAML", text.as_bytes()), ("node.Yml", &utf16)] {
        assert_eq!(load(name, bytes).unwrap().log.level, LogLevel::Warn, "{name}");
    }
    let error = load("node.yaml", b"log:\n  level: warn # caf\xe9\n").unwrap_err().to_string();
    assert!(
        error.ends_with("node.yaml:2: this line is not UTF-8; save the file as UTF-8"),
        "{error}"
    );
}

#[test]
fn two_keys_that_contradict_each_other_are_refused() {
    let table = [
        (
            "server: {message_bytes_max: 3840KiB}",
            "node.yaml:1: `server.batch_bytes_max`: expected less",
        ),
        (
            "execution: {timeout_max: 1m}",
            "node.yaml:1: `execution.timeout_default`: expected at most",
        ),
        ("store: {segment_bytes: 1MiB, small_blob_bytes_max: 512KiB}", "node.yaml:1: `store.small"),
        (
            "store: {segment_bytes: 1GiB, bytes_max: 2GiB}",
            "node.yaml:1: `store.bytes_max`: expecte",
        ),
        ("execution: {operations_max: 9}", "node.yaml:1: `execution.operations_max`: expected at "),
    ];
    for (text, expect) in table {
        let error = yaml(text).unwrap_err();
        assert!(error.starts_with(expect), "{text}\n  {error}\n  {expect}");
    }
}

/// With sockets from systemd such a node works.
#[test]
fn one_address_for_two_listeners_is_found_but_not_refused() {
    let table = [
        (
            "http: {listen: '127.0.0.1:8980'}",
            "node.yaml:1: `http.listen`: expected an address different from server.listen, found",
        ),
        (
            "server: {listen: '127.0.0.1:9090'}\nmetrics: {listen: '127.0.0.1:9090'}",
            "node.yaml:2: `metrics.listen`: expected an address different from server.listen, \
             found",
        ),
    ];
    for (text, expect) in table {
        let error = yaml(text).unwrap().check_listener_addresses().unwrap_err().to_string();
        assert!(error.contains(expect), "{text}\n  {error}\n  {expect}");
    }
    yaml("http: {listen: '127.0.0.1:8981'}").unwrap().check_listener_addresses().unwrap();
}

#[test]
fn what_is_no_yaml_or_toml_is_refused_at_its_line() {
    const DUPLICATE: &str = "node.yaml:3: expected YAML: duplicate mapping key `level` is not all";
    let table = [
        ("node.yaml", "server:\n  listen: [\n", "node.yaml:"),
        ("node.yaml", "log:\n  level: info\n  level: warn\n", DUPLICATE),
        (
            "node.yaml",
            "log:\n  level:\u{a0}info # x\n",
            "node.yaml:2: expected YAML: the line contains a no-break",
        ),
        ("node.yaml", "- a\n", "node.yaml:1: expected sections with keys: found [a]"),
        ("node.toml", "[server]\nlisten = \n", "node.toml:2: expected TOML: "),
        ("node.json", "{}", "node.json: a configuration file name must end in .yaml, .yml or"),
    ];
    for (file, text, expect) in table {
        let error = load(file, text, &[], SettingsFlags::default()).unwrap_err();
        assert!(error.starts_with(expect), "{text}\n  {error}\n  {expect}");
        assert!(!error.contains('\n'), "{error}");
    }
}

#[test]
fn an_absent_file_is_an_error_and_none_is_looked_for() {
    let path = PathBuf::from("/nonexistent/node.yaml");
    let error =
        NodeSettings::load(Some(&path), SettingsFlags::default(), std::iter::empty()).unwrap_err();
    assert!(error.to_string().starts_with("/nonexistent/node.yaml: cannot be read: "), "{error}");
}

#[test]
fn sizes_and_durations_are_read_as_people_write_them() {
    let size = |text: &str| yaml(&format!("store: {{free_bytes_min: {text}}}")).unwrap();
    for (text, bytes) in
        [("0", 0), ("65536", 65536), ("64KiB", 65536), ("1.5 GiB", 3 << 29), ("1GB", 1_000_000_000)]
    {
        assert_eq!(size(text).store.free_bytes_min, bytes, "{text}");
    }
    let period = |text: &str| yaml(&format!("server: {{grace: {text}}}")).unwrap();
    for (text, millis) in [("0", 0), ("500ms", 500), ("1s", 1000), ("1h 30m", 5_400_000)] {
        assert_eq!(period(text).server.grace, Duration::from_millis(millis), "{text}");
    }
}

#[test]
fn an_origin_says_where_to_look() {
    let origin = SettingOrigin::File { path: "a.yaml".into(), line: 3 };
    assert_eq!(origin.to_string(), "a.yaml:3");
    assert_eq!(
        SettingOrigin::Variable("RINGFORGE__A__B".to_owned()).to_string(),
        "env RINGFORGE__A__B"
    );
}

#[test]
fn numbers_are_protected_by_certificates_that_are_there() {
    let own = "certificate: c, key: k";
    for (tls, metrics, expect) in [
        ("", "none", ""),
        (own, "none", ""),
        (own, "server", ""),
        (&format!("{own}, client_auth: request, client_ca: a"), "verify", ""),
        ("", "server", "`metrics.tls`: expected none, unless tls.certificate"),
        ("", "verify", "`metrics.tls`: expected none, unless tls.certificate"),
        (own, "verify", "`metrics.tls`: expected none or server, unless tls.client_ca"),
        (own, "maybe", "expected one of none, server, verify"),
    ] {
        let error = yaml(&format!("tls: {{{tls}}}\nmetrics: {{tls: {metrics}}}\n")).err();
        let error = error.unwrap_or_default();
        assert!(error.contains(expect), "{tls} {metrics}: {error}");
        assert_eq!(error.is_empty(), expect.is_empty(), "{tls} {metrics}: {error}");
    }
}

#[test]
fn tls_is_whole_or_not_there() {
    let own = "certificate: c, key: k";
    let both =
        |tls: &str, cluster: &str| yaml(&format!("tls: {{{tls}}}\ncluster: {{{cluster}}}\n"));
    for (tls, cluster, expect) in [
        ("", "", ""),
        (own, "", ""),
        (&format!("{own}, client_auth: request"), "", ""),
        (&format!("{own}, client_auth: require"), "", ""),
        (&format!("{own}, client_auth: verify, client_ca: a"), "", ""),
        (&format!("{own}, client_auth: verify, client_ca: a"), "listen: '127.0.0.1:1'", ""),
        (own, "listen: '127.0.0.1:1', ca: a", ""),
        (
            "certificate: c",
            "",
            "node.yaml:1: `tls.key`: expected the private key file for tls.certificate",
        ),
        ("key: k", "", "node.yaml:1: `tls.certificate`: expected the certificate file for tls.key"),
        ("client_ca: a", "", "`tls.client_ca`: expected nothing, unless tls.certificate"),
        ("client_auth: verify", "", "`tls.client_auth`: expected none, unless tls.certificate"),
        (&format!("{own}, client_ca: a"), "", "`tls.client_auth`: expected request, require or"),
        (
            &format!("{own}, client_auth: verify"),
            "",
            "`tls.client_ca`: expected the CA file for client",
        ),
        (&format!("{own}, client_auth: maybe"), "", "expected one of none, request, require"),
        ("", "ca: a", "`cluster.ca`: expected nothing, unless tls.certificate"),
        (own, "listen: '127.0.0.1:1'", "`cluster.ca`: expected the CA file for node certificates"),
    ] {
        let error = both(tls, cluster).err().unwrap_or_default();
        assert!(error.contains(expect), "{tls} {cluster}: {error}");
        assert_eq!(error.is_empty(), expect.is_empty(), "{tls} {cluster}: {error}");
    }
    let settings = both(&format!("{own}, client_auth: verify, client_ca: a"), "listen: '[::1]:1'");
    assert_eq!(settings.unwrap().tls.unwrap().node_ca, Some("a".into()));
}
