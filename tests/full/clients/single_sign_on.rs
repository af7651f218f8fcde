//! The pages behind oauth2-proxy, as in docs/security.md, with a mock OpenID Connect provider.

use ringforge_tests::{
    cache_servers::installed_program,
    docs::{Page, Shell},
    require_root,
};

/// The hosts of the manual, and their addresses in the test.
const ADDRESSES: [(&str, &str); 3] = [
    ("idp.example", "http://127.0.0.1:9400"),
    ("builds.example", "http://127.0.0.1:4180"),
    ("cache.example", "https://localhost"),
];

const SCRIPT: &str = r#"
oidc-provider-mock --port 9400 >provider.log 2>&1 \
    --user-claims '{"sub": "ann", "email": "ann@corp.example", "groups": ["engineering"]}' \
    --user-claims '{"sub": "sam", "email": "sam@corp.example", "groups": ["sales"]}' &
until curl -sf 127.0.0.1:9400/jwks >/dev/null; do kill -0 $!; sleep 0.1; done
ringforge init --host localhost >/dev/null
sed -i '/^auth:/,$d' ringforge-config/config.yaml
cat auth.yaml >>ringforge-config/config.yaml
RINGFORGE__EXECUTION__ENABLED=false ringforge serve >node.log 2>&1 &
until grep -qs 'loaded the keys' node.log; do kill -0 $!; sleep 0.1; done
export OAUTH2_PROXY_CLIENT_SECRET=secret OAUTH2_PROXY_COOKIE_SECRET=0123456789abcdef
OAUTH2_PROXY_COOKIE_SECURE=false bash proxy.sh >proxy.log 2>&1 &
until curl -sf 127.0.0.1:4180/ping >/dev/null; do kill -0 $!; sleep 0.1; done

browse() { curl -sS --location --cookie $user --cookie-jar $user --output page "$@"; }
for user in ann sam; do
    form=$(browse --write-out '%{url_effective}' 127.0.0.1:4180/builds)
    browse --data sub=$user --write-out "$user: %{http_code} %{url_effective}\n" "$form"
    grep -o "jwt:$user@corp.example" page | head -1
done
user=ann
browse --write-out 'logged out: %{url_effective}\n' 127.0.0.1:4180/oauth2/sign_out
"#;

#[test]
fn a_group_of_the_provider_may_read_the_pages() {
    require_root!();
    let shell = Shell::with_programs(&[
        installed_program("oauth2-proxy", "oauth2-proxy"),
        installed_program("oidc-provider", "oidc-provider-mock"),
    ]);
    for (file, language) in [("auth.yaml", "yaml"), ("proxy.sh", "sh")] {
        let text = Page::read("docs/security.md").code("Single sign-on", language).concat();
        let text = ADDRESSES
            .iter()
            .fold(text, |text, (host, local)| text.replace(&format!("https://{host}"), local));
        shell.write(file, &text);
    }
    let output = shell.run_in_own_network(SCRIPT);
    for expected in [
        "ann: 200 http://127.0.0.1:4180/builds\njwt:ann@corp.example\n",
        "sam: 403 http://127.0.0.1:4180/builds\n",
        "logged out: http://127.0.0.1:9400/",
    ] {
        assert!(output.contains(expected), "{expected}\n{output}");
    }
}
