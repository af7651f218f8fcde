//! Why a caller is refused, and the gRPC and HTTP statuses for it. The messages never contain what
//! a caller sent as a secret.

use http::{HeaderValue, StatusCode};
use protocol::error_status::{retry_after_status, retryable_status, shorten_message};
use std::time::Duration;
use tonic::{Code, Status};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessDenied {
    /// The request has no credentials, and anonymous callers lack the permission.
    #[error("{0}")]
    NoCredentials(String),
    #[error("{0}")]
    BadCredentials(String),
    /// The caller is known, but lacks the permission.
    #[error("{0}")]
    NotAllowed(String),
    #[error("{what}")]
    OverLimit {
        /// The limit.
        what: String,
        retry_after: Duration,
    },
    /// The node can't check the credentials now.
    #[error("{0}")]
    TryLater(String),
}

/// Values of the metrics label `reason`, in the order of [`AccessDenied::reason_index`].
pub const DENIAL_REASONS: [&str; 5] =
    ["no_credentials", "bad_credentials", "not_allowed", "over_limit", "not_now"];

/// The name of what a caller lacks who may do nothing at all.
pub(crate) const ANY_PERMISSION: &str = "any permission";

impl AccessDenied {
    pub(crate) fn no_credentials(permission: &str, instance: Option<&str>) -> Self {
        if permission == ANY_PERMISSION {
            let message = "this node requires credentials, such as Bazel's \
                --remote_header=authorization=\"Bearer TOKEN\"";
            return Self::NoCredentials(message.to_owned());
        }
        let phrase = in_instance_text(instance);
        Self::NoCredentials(format!("{permission}{phrase} is not allowed without credentials"))
    }

    /// Bazel does not send `--remote_header` with its build events.
    pub fn for_build_events(self) -> Self {
        let Self::NoCredentials(_) = self else { return self };
        let message = "build events need credentials of their own: repeat --remote_header as \
            --bes_header=authorization=\"Bearer TOKEN\", or use `ringforge login`";
        Self::NoCredentials(message.to_owned())
    }

    pub(crate) fn not_allowed(who: &str, permission: &str, instance: Option<&str>) -> Self {
        let phrase = in_instance_text(instance);
        let remedy = permission_remedy(permission);
        Self::NotAllowed(format!("{who} does not have {permission}{phrase} (auth.grants){remedy}"))
    }

    /// Index in [`DENIAL_REASONS`].
    pub(crate) const fn reason_index(&self) -> usize {
        match self {
            Self::NoCredentials(_) => 0,
            Self::BadCredentials(_) => 1,
            Self::NotAllowed(_) => 2,
            Self::OverLimit { .. } => 3,
            Self::TryLater(_) => 4,
        }
    }

    pub fn grpc_status(&self) -> Status {
        let message = shorten_message(self.to_string());
        match self {
            Self::NoCredentials(_) | Self::BadCredentials(_) => Status::unauthenticated(message),
            Self::NotAllowed(_) => Status::permission_denied(message),
            Self::OverLimit { retry_after, .. } => {
                retry_after_status(Code::ResourceExhausted, message, *retry_after)
            }
            Self::TryLater(_) => retryable_status(Code::Unavailable, message),
        }
    }

    pub const fn http_status(&self) -> StatusCode {
        match self {
            Self::NoCredentials(_) | Self::BadCredentials(_) => StatusCode::UNAUTHORIZED,
            Self::NotAllowed(_) => StatusCode::FORBIDDEN,
            Self::OverLimit { .. } => StatusCode::TOO_MANY_REQUESTS,
            Self::TryLater(_) => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    /// `Retry-After`, for errors that pass.
    pub fn retry_after(&self) -> Option<HeaderValue> {
        let after = match self {
            Self::OverLimit { retry_after, .. } => *retry_after,
            Self::TryLater(_) => Duration::from_secs(1),
            _ => return None,
        };
        Some(HeaderValue::from(after.as_millis().div_ceil(1000).max(1) as u64))
    }
}

/// What a person can do who meets the refusal in a build.
fn permission_remedy(permission: &str) -> &'static str {
    match permission {
        "write_cas" => {
            ". Clients upload the inputs of remote actions and the outputs of local ones: grant \
             write_cas along with execute, or make Bazel read-only with \
             --noremote_upload_local_results"
        }
        "execute" => {
            ". Grant execute and write_cas, or use only the cache (Bazel: --remote_cache instead \
             of --remote_executor)"
        }
        _ => "",
    }
}

fn in_instance_text(instance: Option<&str>) -> String {
    match instance {
        Some("") => " in the empty instance".to_owned(),
        Some(instance) => format!(" in instance {instance:?}"),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use config::grants::Permission;
    use prost::Message;
    use proto::rpc;
    use protocol::error_status::status_to_proto;

    #[test]
    fn a_missing_permission_comes_with_what_to_do() {
        for (permission, remedy) in [
            (Permission::WriteCas, "--noremote_upload_local_results"),
            (Permission::Execute, "--remote_cache"),
            (Permission::WriteAc, "(auth.grants)"),
        ] {
            let denied = AccessDenied::not_allowed("token:ci", permission.as_str(), Some("main"));
            let message = denied.grpc_status().message().to_owned();
            assert!(message.starts_with("token:ci does not have "), "{message}");
            assert!(message.contains(remedy), "{message}");
        }
    }

    #[test]
    fn denials_map_to_status_codes() {
        let why = || "why".to_owned();
        let over =
            AccessDenied::OverLimit { what: why(), retry_after: Duration::from_millis(1500) };
        for (denied, code) in [
            (AccessDenied::NoCredentials(why()), Code::Unauthenticated),
            (AccessDenied::BadCredentials(why()), Code::Unauthenticated),
            (AccessDenied::NotAllowed(why()), Code::PermissionDenied),
            (over.clone(), Code::ResourceExhausted),
            (AccessDenied::TryLater(why()), Code::Unavailable),
        ] {
            assert_eq!(denied.grpc_status().code(), code, "{denied:?}");
        }
        let wire = status_to_proto(&over.grpc_status());
        let info = rpc::RetryInfo::decode(&*wire.details[0].value).unwrap();
        let delay = info.retry_delay.unwrap();
        assert_eq!((delay.seconds, delay.nanos), (1, 500_000_000));
    }
}
