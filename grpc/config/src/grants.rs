//! The setting `auth.grants`: which callers have which permissions in which instances, as lines
//! `NAME INSTANCE PERMISSION+PERMISSION`.

use std::{collections::BTreeSet, fmt, str::FromStr};

/// A permission in an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Permission {
    /// To find and read blobs and results.
    Read,
    /// To write blobs.
    WriteCas,
    /// To write results of actions.
    WriteAc,
    /// To execute actions, and to follow and cancel operations by name.
    Execute,
    /// To see what the node and all its callers do.
    Admin,
}

impl Permission {
    pub const ALL: [Self; 5] =
        [Self::Read, Self::WriteCas, Self::WriteAc, Self::Execute, Self::Admin];

    /// As written in a grant.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::WriteCas => "write_cas",
            Self::WriteAc => "write_ac",
            Self::Execute => "execute",
            Self::Admin => "admin",
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Permissions(u8);

impl Permissions {
    pub const ALL: Self = Self(0b1_1111);

    pub const fn with(self, permission: Permission) -> Self {
        Self(self.0 | 1 << permission as u8)
    }

    pub const fn union(self, others: Self) -> Self {
        Self(self.0 | others.0)
    }

    pub const fn contains(self, permission: Permission) -> bool {
        self.0 & 1 << permission as u8 != 0
    }

    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }
}

/// As written in a grant.
impl fmt::Display for Permissions {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let held = Permission::ALL.into_iter().filter(|permission| self.contains(*permission));
        out.write_str(&held.map(Permission::as_str).collect::<Vec<_>>().join("+"))
    }
}

/// A permission for named things, written `KIND:NAME`. `all` does not include it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NamedPermission {
    /// To run actions with this secret.
    Secret,
    /// To run the actions of this pool as a remote worker.
    Worker,
    /// To run actions in this pool. Only a pool that some grant names needs it.
    Pool,
}

impl NamedPermission {
    const ALL: [Self; 3] = [Self::Secret, Self::Worker, Self::Pool];

    /// As written in a grant, before the colon.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Worker => "worker",
            Self::Pool => "pool",
        }
    }
}

/// What one grant allows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Allowance {
    permissions: Permissions,
    named: Vec<(NamedPermission, NamePattern)>,
}

/// How a caller was authenticated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerKind {
    Anonymous,
    Certificate,
    /// By a token of `auth.tokens`.
    Token,
    /// By a token of an identity provider.
    Jwt,
    /// By name and password.
    Password,
    /// A node of the same cluster.
    ClusterNode,
}

impl CallerKind {
    /// Prefixes for names in grants.
    pub(crate) const GRANT_PREFIXES: [(&'static str, Self); 4] = [
        ("cert", Self::Certificate),
        ("token", Self::Token),
        ("jwt", Self::Jwt),
        ("basic", Self::Password),
    ];

    /// For logs.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Anonymous => "anonymous",
            Self::Certificate => "cert",
            Self::Token => "token",
            Self::Jwt => "jwt",
            Self::Password => "basic",
            Self::ClusterNode => "peer",
        }
    }
}

const FORM: &str = "NAME INSTANCE PERMISSION+PERMISSION, as in \"ci main read+write_cas\"";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// As written, with single blanks between its parts.
    text: String,
    subject: GrantSubject,
    instance: NamePattern,
    allowance: Allowance,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum GrantSubject {
    /// Callers without credentials, and all others too.
    Anonymous,
    /// All callers with credentials.
    Authenticated,
    /// Callers of this name. The kind is set if the name has a prefix.
    Name(Option<CallerKind>, NamePattern),
    /// Members of a group, according to the identity provider.
    Group(NamePattern),
    /// Tokens that have this role in `auth.tokens`.
    Role(Box<str>),
}

/// A name, or the beginning of names where the setting ends in `*`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum NamePattern {
    Exact(Box<str>),
    Prefix(Box<str>),
}

impl NamePattern {
    fn new(text: &str) -> Self {
        match text.strip_suffix('*') {
            Some(begin) => Self::Prefix(begin.into()),
            None => Self::Exact(text.into()),
        }
    }

    fn matches(&self, text: &str) -> bool {
        match self {
            Self::Exact(matching) => base::text::is_same_text(matching, text),
            Self::Prefix(matching) => matching.is_empty() || text.starts_with(&**matching),
        }
    }
}

/// As written in a grant.
impl fmt::Display for NamePattern {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(text) => out.write_str(text),
            Self::Prefix(text) => write!(out, "{text}*"),
        }
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum GrantError {
    #[error("{FORM} (not {0:?})")]
    Form(String),
    #[error(
        "permissions from read, write_cas, write_ac, execute, admin, write (write_cas+write_ac), \
         all, secret:NAME, pool:NAME and worker:POOL, joined by + (not {0:?})"
    )]
    Permission(String),
}

impl Grant {
    pub fn text(&self) -> &str {
        &self.text
    }

    pub fn is_for_anonymous(&self) -> bool {
        self.subject == GrantSubject::Anonymous
    }

    /// Whether it names a pool, which is then closed to all others. `pool:*` names none.
    pub fn restricts_pool(&self, pool: &str) -> bool {
        self.allowance.named.iter().any(|(kind, names)| {
            *kind == NamedPermission::Pool && names.matches(pool) && !names.matches("")
        })
    }

    pub fn role(&self) -> Option<&str> {
        match &self.subject {
            GrantSubject::Role(role) => Some(role),
            _ => None,
        }
    }
}

impl FromStr for Grant {
    type Err = GrantError;

    /// Parsed from the right: names of certificates may have spaces.
    fn from_str(text: &str) -> Result<Self, GrantError> {
        let form = || GrantError::Form(text.to_owned());
        let (rest, permissions) = text.trim().rsplit_once(char::is_whitespace).ok_or_else(form)?;
        let (subject, instance) =
            rest.trim_end().rsplit_once(char::is_whitespace).ok_or_else(form)?;
        let subject = subject.trim();
        if subject.is_empty() {
            return Err(form());
        }
        let text = format!("{subject} {instance} {permissions}");
        let instance = match instance {
            "''" | "\"\"" => NamePattern::new(""),
            name => NamePattern::new(name),
        };
        Ok(Self {
            text,
            subject: GrantSubject::new(subject),
            instance,
            allowance: parse_allowance(permissions)?,
        })
    }
}

impl GrantSubject {
    fn new(text: &str) -> Self {
        if text == "anonymous" {
            return Self::Anonymous;
        }
        if text == "*" {
            return Self::Authenticated;
        }
        if let Some((prefix, name)) = text.split_once(':') {
            if prefix == "group" {
                return Self::Group(NamePattern::new(name));
            }
            if prefix == "role" {
                return Self::Role(name.into());
            }
            let kind = CallerKind::GRANT_PREFIXES.iter().find(|(word, _)| *word == prefix);
            if let Some((_, kind)) = kind {
                return Self::Name(Some(*kind), NamePattern::new(name));
            }
        }
        Self::Name(None, NamePattern::new(text))
    }

    fn includes(&self, identity: &ProvenIdentity) -> bool {
        match self {
            Self::Anonymous => true,
            Self::Authenticated => identity.kind != CallerKind::Anonymous,
            Self::Group(group) => {
                identity.kind != CallerKind::Token
                    && identity.groups.iter().any(|matching| group.matches(matching))
            }
            Self::Role(role) => {
                identity.kind == CallerKind::Token
                    && identity.groups.iter().any(|matching| **matching == **role)
            }
            Self::Name(kind, name) => {
                kind.is_none_or(|kind| kind == identity.kind)
                    && identity.names.iter().any(|matching| name.matches(matching))
            }
        }
    }
}

fn parse_allowance(text: &str) -> Result<Allowance, GrantError> {
    let unknown = || GrantError::Permission(text.to_owned());
    let mut allowance = Allowance::default();
    for word in text.split('+') {
        let known = allowance.permissions;
        match word.split_once(':') {
            Some((kind, name)) => {
                let kind = NamedPermission::ALL.into_iter().find(|one| one.as_str() == kind);
                let kind = kind.filter(|_| !name.is_empty()).ok_or_else(unknown)?;
                allowance.named.push((kind, NamePattern::new(name)));
            }
            None if word == "all" => allowance.permissions = Permissions::ALL,
            None if word == "write" => {
                allowance.permissions = known.with(Permission::WriteCas).with(Permission::WriteAc);
            }
            None => {
                let found = Permission::ALL.into_iter().find(|one| one.as_str() == word);
                allowance.permissions = known.with(found.ok_or_else(unknown)?);
            }
        }
    }
    Ok(allowance)
}

/// What the credentials of a caller prove.
#[derive(Clone, Debug)]
pub struct ProvenIdentity {
    pub kind: CallerKind,
    /// All names. Logs show the first one.
    pub names: Vec<String>,
    /// The groups of a JWT, or the role of a token.
    pub groups: Vec<String>,
}

impl ProvenIdentity {
    pub fn with_name(kind: CallerKind, name: &str) -> Self {
        Self { kind, names: vec![name.to_owned()], groups: Vec::new() }
    }

    pub fn of_token(name: &str, role: Option<&str>) -> Self {
        let groups = role.into_iter().map(str::to_owned).collect();
        Self { groups, ..Self::with_name(CallerKind::Token, name) }
    }

    pub fn anonymous() -> Self {
        Self { kind: CallerKind::Anonymous, names: Vec::new(), groups: Vec::new() }
    }

    pub fn display_name(&self) -> &str {
        self.names.first().map_or("", String::as_str)
    }
}

#[derive(Clone, Debug, Default)]
pub struct PermissionsByInstance(Vec<(NamePattern, Allowance)>);

impl PermissionsByInstance {
    pub fn all() -> Self {
        let allowance = Allowance { permissions: Permissions::ALL, named: Vec::new() };
        Self(vec![(NamePattern::new("*"), allowance)])
    }

    /// The permissions that grants give a caller. Without grants, callers with credentials may do
    /// everything.
    pub fn from_grants(identity: &ProvenIdentity, grants: &[Grant]) -> Self {
        if grants.is_empty() {
            return match identity.kind {
                CallerKind::Anonymous => Self(Vec::new()),
                _ => Self::all(),
            };
        }
        let matching = grants.iter().filter(|grant| grant.subject.includes(identity));
        Self(matching.map(|grant| (grant.instance.clone(), grant.allowance.clone())).collect())
    }

    pub fn in_instance(&self, instance: &str) -> Permissions {
        let matching = self.0.iter().filter(|(pattern, _)| pattern.matches(instance));
        matching.fold(Permissions::default(), |all, (_, more)| all.union(more.permissions))
    }

    /// Whether it has the permission for any name, in any instance.
    pub fn has_any_named(&self, permission: NamedPermission) -> bool {
        self.0
            .iter()
            .flat_map(|(_, allowance)| &allowance.named)
            .any(|(kind, _)| *kind == permission)
    }

    pub fn allows_named(&self, permission: NamedPermission, name: &str, instance: &str) -> bool {
        self.patterns_with(permission, name).any(|pattern| pattern.matches(instance))
    }

    /// The instances with a permission for this name, as grants write them.
    pub fn instances_with(&self, permission: NamedPermission, name: &str) -> Vec<String> {
        self.patterns_with(permission, name).map(NamePattern::to_string).collect()
    }

    fn patterns_with(
        &self,
        permission: NamedPermission,
        name: &str,
    ) -> impl Iterator<Item = &NamePattern> {
        let grants = self.0.iter().filter(move |(_, allowance)| {
            allowance.named.iter().any(|(kind, names)| *kind == permission && names.matches(name))
        });
        grants.map(|(instances, _)| instances)
    }

    /// The permissions that grants for the instance `*` give.
    pub fn in_all_instances(&self) -> Permissions {
        let matching = self.0.iter().filter(|(pattern, _)| *pattern == NamePattern::new("*"));
        matching.fold(Permissions::default(), |all, (_, more)| all.union(more.permissions))
    }

    pub fn in_any_instance(&self) -> Permissions {
        self.0.iter().fold(Permissions::default(), |all, (_, more)| all.union(more.permissions))
    }

    /// All that it has in any instance, also the named permissions, as written in a grant.
    pub fn summary(&self) -> String {
        let named = self.0.iter().flat_map(|(_, allowance)| &allowance.named);
        let named: BTreeSet<String> =
            named.map(|(kind, names)| format!("{}:{names}", kind.as_str())).collect();
        let plain = Some(self.in_any_instance().to_string()).filter(|text| !text.is_empty());
        plain.into_iter().chain(named).collect::<Vec<_>>().join("+")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(permissions: Permissions) -> String {
        permissions.to_string()
    }

    fn identity(kind: CallerKind, names: &[&str], groups: &[&str]) -> ProvenIdentity {
        let owned = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        ProvenIdentity { kind, names: owned(names), groups: owned(groups) }
    }

    #[test]
    fn a_summary_has_the_named_permissions_once() {
        for (grants, expected) in [
            (&["a * read"][..], "read"),
            (&["a * worker:mac*"], "worker:mac*"),
            (&["a x read+secret:K", "a y secret:K+execute", "b * pool:p"], "read+execute+secret:K"),
        ] {
            let grants: Vec<Grant> = grants.iter().map(|grant| grant.parse().unwrap()).collect();
            let caller = ProvenIdentity::of_token("a", None);
            assert_eq!(PermissionsByInstance::from_grants(&caller, &grants).summary(), expected);
        }
    }

    #[test]
    fn grants_apply_to_the_named_callers_and_instances() {
        let ci = identity(CallerKind::Token, &["ci"], &[]);
        let forged = identity(CallerKind::Jwt, &["ci"], &["builders", "all"]);
        let person = identity(
            CallerKind::Certificate,
            &["spiffe://prod/alice", "alice@x.example", "Al Ice"],
            &[],
        );
        let anonymous = ProvenIdentity::anonymous();
        let invited = ProvenIdentity::of_token("bob", Some("builders"));
        let odd = identity(CallerKind::Jwt, &["anonymous", "*"], &[]);
        for (grant, identity, instance, expect) in [
            ("ci main read+write_cas", &ci, "main", "read+write_cas"),
            ("ci main read", &ci, "main/sub", ""),
            ("ci main read", &ci, "", ""),
            ("ci main* read", &ci, "main/sub", "read"),
            ("ci * write", &ci, "", "write_cas+write_ac"),
            ("ci '' all", &ci, "", "read+write_cas+write_ac+execute+admin"),
            ("ci '' all", &ci, "x", ""),
            ("token:ci * read", &ci, "x", "read"),
            ("token:ci * read", &forged, "x", ""),
            ("jwt:c* * execute", &forged, "x", "execute"),
            ("group:builders * execute", &forged, "x", "execute"),
            ("group:build * execute", &forged, "x", ""),
            ("builders * execute", &forged, "x", ""),
            ("role:builders * execute", &invited, "x", "execute"),
            // An identity provider assigns no roles, and a role is no group.
            ("role:builders * execute", &forged, "x", ""),
            ("group:builders * execute", &invited, "x", ""),
            ("spiffe://prod/* * read", &person, "x", "read"),
            ("cert:alice@x.example * read", &person, "x", "read"),
            ("Al Ice  x   read", &person, "x", "read"),
            ("* * read", &person, "x", "read"),
            ("* * read", &anonymous, "x", ""),
            ("anonymous x read", &anonymous, "x", "read"),
            // What anonymous callers may do, everybody may do.
            ("anonymous x read", &ci, "x", "read"),
            // Keywords of grants are not keywords in names.
            ("basic:* * read", &odd, "x", ""),
            ("CI main read", &ci, "main", ""),
        ] {
            let parsed: Grant = grant.parse().unwrap();
            let rights = PermissionsByInstance::from_grants(identity, &[parsed]);
            assert_eq!(
                words(rights.in_instance(instance)),
                expect,
                "{grant} in {instance:?} for {identity:?}"
            );
        }
    }

    #[test]
    fn without_grants_known_callers_may_do_everything() {
        let grants = ["ci a read", "* a write_cas", "anonymous b execute"];
        let grants: Vec<Grant> = grants.iter().map(|text| text.parse().unwrap()).collect();
        let ci = identity(CallerKind::Token, &["ci"], &[]);
        let rights = PermissionsByInstance::from_grants(&ci, &grants);
        assert_eq!(words(rights.in_instance("a")), "read+write_cas");
        assert_eq!(words(rights.in_instance("b")), "execute");
        assert_eq!(words(rights.in_instance("c")), "");
        assert_eq!(words(rights.in_any_instance()), "read+write_cas+execute");
        assert_eq!(words(rights.in_all_instances()), "");
        assert_eq!(PermissionsByInstance::from_grants(&ci, &[]).in_instance("c"), Permissions::ALL);
        assert_eq!(PermissionsByInstance::all().in_all_instances(), Permissions::ALL);
        assert!(
            PermissionsByInstance::from_grants(&ProvenIdentity::anonymous(), &[])
                .in_any_instance()
                .is_empty()
        );
    }

    #[test]
    fn invalid_grants_are_refused() {
        for text in ["", "ci", "ci read", "ci main", " main read", "ci main reed", "ci main read+"]
        {
            text.parse::<Grant>().unwrap_err();
        }
        for text in ["ci main read,write_cas", "ci main +read", "ci main READ"] {
            assert!(matches!(text.parse::<Grant>(), Err(GrantError::Permission(_))), "{text}");
        }
    }

    #[test]
    fn only_a_grant_of_its_name_allows_a_secret() {
        let identity = ProvenIdentity::with_name(CallerKind::Token, "ci");
        for (grants, is_allowed) in [
            (&[][..], false),
            (&["ci * all"], false),
            (&["ci main secret:NPM_TOKEN"], true),
            (&["ci main all+secret:NPM_*+read"], true),
            (&["ci main secret:*"], true),
            (&["ci main secret:NPM"], false),
            (&["ci other secret:NPM_TOKEN", "dev main secret:NPM_TOKEN"], false),
        ] {
            let parsed: Vec<Grant> = grants.iter().map(|grant| grant.parse().unwrap()).collect();
            let held = PermissionsByInstance::from_grants(&identity, &parsed);
            let found = held.allows_named(NamedPermission::Secret, "NPM_TOKEN", "main");
            assert_eq!(found, is_allowed, "{grants:?}");
        }
        for malformed in ["ci * secret:", "ci * secret", "ci * secrets:A"] {
            assert!(matches!(malformed.parse::<Grant>(), Err(GrantError::Permission(_))));
        }
    }
}
