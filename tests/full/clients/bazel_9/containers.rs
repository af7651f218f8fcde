//! Bazel tests that start PostgreSQL with Docker: from an input with Docker 20.10, and from a
//! registry with a current Docker, Testcontainers and Compose.

use super::{BAZEL, write_workspace_for_tests};
use crate::{clients::Fixture, executor::image_real_registry::RealRegistry};
use ringforge_tests::{
    cache_servers::find_installed_program, docs::Page, image, require_root, skip,
};
use std::{fs, path::Path, process::Command};

const PROGRAMS: &str = "usr/lib/postgresql/15/bin";
const POOL: (&str, &str) = ("EXECUTION__PLATFORM", "pool=containers");
const PASSWORD: &str = "planted-2c4e6a8b";

const RULE: &str = r#"
def _script(ctx):
    script = ctx.actions.declare_file(ctx.attr.name + ".run")
    ctx.actions.symlink(output = script, target_file = ctx.file.src, is_executable = True)
    return DefaultInfo(executable = script, runfiles = ctx.runfiles(ctx.files.data))

script_test = rule(_script, test = True, attrs = {
    "src": attr.label(allow_single_file = True),
    "data": attr.label_list(allow_files = True),
})
"#;

/// It leaves its container running.
const TEST: &str = r#"#!/bin/sh -e
docker load --input postgres.tar
docker run --rm postgres sh -c '! test -e /deleted'
printf 'FROM postgres\nRUN touch /built' | DOCKER_BUILDKIT=1 docker build -
docker network create tests
docker run --detach --name db --network tests --publish 5432:5432 --user 999:999 --env PASSWORD \
  postgres sh -c 'echo $PASSWORD >/tmp/word; initdb -A scram-sha-256 --pwfile /tmp/word /data
    echo host all all all scram-sha-256 >>/data/pg_hba.conf; exec postgres -D /data -h "*" -k /tmp'
until pg_isready -qh 127.0.0.1; do docker exec db id >/dev/null; sleep 0.2; done
export PGPASSWORD=$PASSWORD
psql -h 127.0.0.1 -U postgres -Atc "select 'from the action: ' || 6 * 7"
docker run --rm --network tests --env PGPASSWORD postgres \
  psql -h db -U postgres -Atc "select 'from a container: ' || 6 * 7"
echo "password: $PASSWORD"
"#;

/// Packs `root`, and a second layer that deletes a file, as `docker save` does.
const PACK: &str = r#"
cd "$1"; mkdir -m 700 root/data; chown 999:999 root/data; chmod 1777 root/tmp; touch root/deleted
echo postgres:x:999:999::/data:/bin/sh >root/etc/passwd
cp -r "$2"/usr/lib/postgresql root/usr/lib; mkdir -p root/usr/share/zoneinfo
cp -r "$2"/usr/share/postgresql root/usr/share; rm -rf root/usr/lib/postgresql/15/lib/bitcode
tar -C root -cf 1.tar .; touch .wh.deleted; tar -cf 2.tar .wh.deleted
id() { echo "\"sha256:$(sha256sum $1 | cut -c1-64)\""; }
echo '{"os": "linux", "architecture": "'$(dpkg --print-architecture)'",
  "config": {"Env": ["PATH=/usr/lib/postgresql/15/bin:/usr/bin"]},
  "rootfs": {"type": "layers", "diff_ids": ['$(id 1.tar), $(id 2.tar)']}}' >config.json
echo '[{"Config": "config.json", "RepoTags": ["postgres:latest"], "Layers": ["1.tar", "2.tar"]}]' \
  >manifest.json
tar -cf "$3" manifest.json config.json 1.tar 2.tar
"#;

fn write_image(packages: &Path, archive: &Path) {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("root");
    image::create_with_programs(&root, &["bash", "cat", "id", "sh", "touch"]);
    for program in ["postgres", "initdb", "psql"] {
        image::add_libraries(&root, &packages.join(PROGRAMS).join(program));
    }
    let mut pack = Command::new("sh");
    pack.args(["-ec", PACK, "sh"]).args([directory.path(), packages, archive]);
    assert!(pack.status().unwrap().success());
}

/// Writes the manual's target, with the image as an input, and `properties` for its network.
fn write_target(fixture: &Fixture, properties: &str) {
    let target = Page::read("docs/reference/containers.md").code("Set up", "starlark").remove(0);
    let target = target.replace("sh_test", "script_test");
    let target = target.replace(
        "srcs = [\"test.sh\"]",
        "src = 'test.sh', data = ['postgres.tar'], size = 'large'",
    );
    let target = target.replace("\"test.network\": \"true\"", properties);
    fixture.write("BUILD", &format!("load(':test.bzl', 'script_test')\n{target}"));
    fixture.write("test.bzl", RULE);
}

#[test]
fn testcontainers_and_compose_pull_and_build_images_with_a_current_docker() {
    let tools = [BAZEL, ("containers", "pasta")].map(|(a, b)| find_installed_program(a, b));
    let [Some(_), Some(pasta)] = tools else {
        return skip("run scripts/install bazel-9 containers registry");
    };
    require_root!();
    let packages = pasta.ancestors().nth(2).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let registry = RealRegistry::serve(directory.path(), "", "");
    let address = registry.address;
    let fixture = Fixture::with_settings(&[
        POOL,
        ("SANDBOX__CONTAINERS_ON_REQUEST", "true"),
        ("SANDBOX__NETWORK_ON_REQUEST", "true"),
        ("SANDBOX__IMAGES", &format!("docker={}/current", packages.display())),
        ("SANDBOX__IMAGE_REGISTRIES", &format!("{address}=http://{address}")),
    ]);
    write_workspace_for_tests(&fixture);
    write_image(packages, &fixture.path("postgres.tar"));
    write_target(&fixture, "'test.network': 'true', 'test.container-image': 'docker'");
    fixture.write("test.sh", include_str!("container_suite.sh"));
    let script = format!(
        "chmod +x test.sh; bazel test --remote_executor=grpc://{} --test_output=all \
         --test_env=REGISTRY={address} --test_env=RYUK_CONTAINER_IMAGE={address}/ryuk //:all",
        fixture.node.address()
    );
    let output = fixture.run(BAZEL, &script);
    for line in ["from Testcontainers: 42", "from Compose: 42", "PASSED"] {
        assert!(output.contains(line), "{output}");
    }
}

#[test]
fn a_test_queries_postgresql_in_a_container_from_a_declared_image() {
    let tools = [BAZEL, ("containers", "dockerd")].map(|(a, b)| find_installed_program(a, b));
    let [Some(_), Some(dockerd)] = tools else {
        return skip("run scripts/install bazel-9 containers");
    };
    require_root!();
    let packages = dockerd.ancestors().nth(2).unwrap();
    let (tools, secrets) = (packages.display(), tempfile::tempdir().unwrap());
    fs::write(secrets.path().join("PASSWORD"), PASSWORD).unwrap();
    let fixture = Fixture::with_settings(&[
        POOL,
        ("SANDBOX__CONTAINERS_ON_REQUEST", "true"),
        ("SANDBOX__TOOLCHAIN", &format!("/usr,/bin,/sbin,/lib,/lib64,{tools}")),
        ("EXECUTION__SECRETS", secrets.path().to_str().unwrap()),
    ]);
    write_workspace_for_tests(&fixture);
    write_image(packages, &fixture.path("postgres.tar"));
    write_target(&fixture, "'test.env-secrets': 'PASSWORD'");
    fixture.write("test.sh", TEST);
    let script = format!(
        "chmod +x test.sh; bazel test --remote_executor=grpc://{} --test_output=all \
         --test_env=PATH={tools}/bin:{tools}/{PROGRAMS}:/usr/bin //:all",
        fixture.node.address()
    );
    let output = fixture.run(BAZEL, &script);
    for line in ["from the action: 42", "from a container: 42", "password: ****************"] {
        assert!(output.contains(line), "{output}");
    }
    let mut containers = Command::new("pgrep");
    containers.args(["-f", "^postgres -D /data"]);
    assert_eq!(containers.output().unwrap().stdout, b"");
    let again = fixture.run(BAZEL, &format!("bazel clean; {script}"));
    assert!(again.contains("(cached) PASSED"), "{again}");
}
