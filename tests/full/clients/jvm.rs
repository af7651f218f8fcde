//! Gradle and Maven with a node as their cache. The node requires tokens.

use crate::clients::{Fixture, READER, WRITER};
use ringforge_tests::{cache_servers::find_installed_program, skip};

const SOURCE: (&str, &str) = ("src/main/java/Hello.java", "class Hello {}\n");
/// Options that let a JVM start quickly.
const QUICK_JVM: &str = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC";

#[test]
fn gradle_gets_classes_from_the_node() {
    if find_installed_program("gradle", "gradle").is_none() {
        return skip("run scripts/install gradle");
    }
    let fixture = Fixture::with_tokens();
    fixture
        .write("settings.gradle.kts", &fixture.snippet("reference/clients.md", "Gradle", "kotlin"));
    fixture.write("build.gradle", "plugins { id 'java' }\n");
    fixture.write("gradle.properties", &format!("org.gradle.jvmargs=-Xmx512m {QUICK_JVM}\n"));
    fixture.write(SOURCE.0, SOURCE.1);
    let command = fixture.snippet("reference/clients.md", "Gradle", "sh");
    let build = |variables: &str| {
        let script = format!(
            "export GRADLE_USER_HOME=~/.gradle GRADLE_OPTS='{QUICK_JVM}' {variables}\n\
             rm -rf build ~/.gradle/caches/build-cache-1\n\
             {} --no-daemon --console=plain\nls build/classes/java/main/Hello.class",
            command.trim_end()
        );
        fixture.run(("gradle", "gradle"), &script)
    };
    let output = build(&format!("CI=true CACHE_TOKEN={WRITER}"));
    assert!(
        output.contains(":compileJava\n") && !output.contains("remote build cache"),
        "{output}"
    );
    let output = build(&format!("CACHE_TOKEN={READER}"));
    assert!(output.contains(":compileJava FROM-CACHE"), "{output}");
}

#[test]
fn maven_gets_a_jar_from_the_node() {
    let Some(maven) = find_installed_program("gradle", "mvn") else {
        return skip("run scripts/install gradle");
    };
    let fixture = Fixture::with_tokens();
    let files = [".mvn/extensions.xml", ".mvn/maven-build-cache-config.xml", "../.m2/settings.xml"];
    for (file, text) in files.iter().zip(fixture.snippets("reference/clients.md", "Maven", "xml")) {
        fixture.write(file, &text);
    }
    let repository = maven.ancestors().nth(2).unwrap().join("repository");
    let mirror =
        format!("<id>m</id><mirrorOf>*</mirrorOf><url>file://{}</url>", repository.display());
    fixture.write(
        "../global.xml",
        &format!("<settings><mirrors><mirror>{mirror}</mirror></mirrors></settings>"),
    );
    let pom = "<project><modelVersion>4.0.0</modelVersion><groupId>example</groupId>\
               <artifactId>hello</artifactId><version>1</version></project>";
    fixture.write("pom.xml", pom);
    fixture.write(SOURCE.0, SOURCE.1);
    let build = |token: &str, command: &str| {
        let script = format!(
            "export CACHE_TOKEN={token} MAVEN_OPTS=\"-Duser.home=$HOME {QUICK_JVM}\"\n\
             export MAVEN_ARGS=\"--batch-mode --no-transfer-progress -gs $HOME/global.xml\"\n\
             rm -rf target ~/.m2/build-cache\n{command}\nls target/hello-1.jar"
        );
        fixture.run(("gradle", "mvn"), &script)
    };
    let output = build(WRITER, &fixture.snippet("reference/clients.md", "Maven", "sh"));
    assert!(
        output.contains("Compiling 1 source") && output.contains("Saved to remote"),
        "{output}"
    );
    let output = build(READER, "mvn package");
    assert!(output.contains("Found cached build") && !output.contains("Compiling"), "{output}");
}
