//! Opens an object store from the settings. The values of its options may be secrets, and never
//! appear in an error or a log.

use crate::object_storage::http_client::{HttpTimeouts, StoreConnector, StoreHttpClient};
use http::HeaderName;
use object_store::{
    ClientConfigKey, ClientOptions, HeaderMap, HeaderValue, ObjectStore, ObjectStoreScheme,
    RetryConfig, aws::AmazonS3Builder, azure::MicrosoftAzureBuilder,
    gcp::GoogleCloudStorageBuilder, http::HttpBuilder, local::LocalFileSystem, path::Path,
};
use reqwest::Url;
use std::{sync::Arc, time::Duration};

/// An option of `http` and `https`: the value of the header of that name. All other options are
/// those of the library.
const AUTHORIZATION_OPTION: &str = "authorization";

/// A shorter value is a number or a switch, and not a secret.
const SECRET_CHARS_MIN: usize = 6;

/// Which object store to use, and how.
#[derive(Clone, derive_more::Debug)]
#[debug("{} {:?}", redact_url(url), Vec::from_iter(options.iter().map(|(name, _)| name)))]
pub(crate) struct ObjectStorageSettings {
    /// `s3://bucket/prefix`, `gs://…`, `az://…`, `file:///directory`, `http(s)://host/prefix`.
    pub url: String,
    /// Options of the store, by their names in `object_store`: `aws_endpoint`, `aws_region`,
    /// `allow_http`… They have precedence over the environment variables of the store (AWS_…).
    pub options: Vec<(String, String)>,
    /// Requests at the same time, of all callers together.
    pub(crate) concurrency: usize,
    /// The time to connect.
    pub connect_timeout: Duration,
    /// The time for a response: for its headers where a blob is streamed, otherwise for all of it.
    pub(crate) request_timeout: Duration,
    /// The time between two pieces of a blob.
    pub idle_timeout: Duration,
    /// Headers of each request to an HTTP cache. Object stores have options instead.
    pub headers: Vec<(String, String)>,
    /// The instance whose results an HTTP cache has under the hash of their action.
    pub default_instance: String,
}

impl ObjectStorageSettings {
    const fn timeouts(&self) -> HttpTimeouts {
        HttpTimeouts {
            connect: self.connect_timeout,
            response: self.request_timeout,
            idle: self.idle_timeout,
        }
    }
}

/// Why an object store can't be opened. No message has the value of an option.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ObjectStorageSettingsError {
    /// The URL is malformed, or not that of an object store.
    #[error(
        "{url:?} is not an object store URL: the scheme must be s3, gs, az, file, http or \
        https"
    )]
    Url {
        /// The URL, without what may be secret.
        url: String,
    },
    /// The URL has a user, a password, a query or a fragment. URLs appear in logs.
    #[error("{url:?}: put credentials and query parameters in the options, not in the URL")]
    CredentialsInUrl {
        /// The URL, without what may be secret.
        url: String,
    },
    /// This kind of store has no such option.
    #[error("this object store has no option {key:?}")]
    UnknownOption {
        /// Its name.
        key: String,
    },
    /// The concurrency is 0.
    #[error("concurrency must be at least 1")]
    Concurrency,
    /// The error of the library.
    #[error("{0}")]
    Store(String),
}

/// An open object store.
pub(crate) struct OpenObjectStore {
    pub store: Arc<dyn ObjectStore>,
    pub prefix: Path,
    /// Whether it supports multipart uploads.
    pub(crate) supports_multipart: bool,
    /// Whether it is a directory of this machine.
    pub is_directory: bool,
}

/// Opens the store. Makes no request yet.
pub(crate) fn open_store(
    settings: &ObjectStorageSettings,
) -> Result<OpenObjectStore, ObjectStorageSettingsError> {
    let bad = || ObjectStorageSettingsError::Url { url: redact_url(&settings.url) };
    let url = parse_url(settings)?;
    let (scheme, prefix) = ObjectStoreScheme::parse(&url).map_err(|_| bad())?;
    let opened = |store: Arc<dyn ObjectStore>, supports_multipart| OpenObjectStore {
        store,
        prefix,
        supports_multipart,
        is_directory: false,
    };
    // The builders of the cloud stores have the same methods, but no common trait.
    macro_rules! cloud_store {
        ($builder:ty) => {{
            let mut builder = <$builder>::from_env()
                .with_url(url.as_str())
                .with_retry(no_library_retries())
                .with_http_connector(connector(settings));
            for (key, value) in &settings.options {
                builder = builder.with_config(parse_option(key)?, value);
            }
            Arc::new(builder.build().map_err(|error| open_error(&error, settings))?)
        }};
    }
    match scheme {
        ObjectStoreScheme::AmazonS3 => Ok(opened(cloud_store!(AmazonS3Builder), true)),
        ObjectStoreScheme::GoogleCloudStorage => {
            Ok(opened(cloud_store!(GoogleCloudStorageBuilder), true))
        }
        ObjectStoreScheme::MicrosoftAzure => Ok(opened(cloud_store!(MicrosoftAzureBuilder), true)),
        ObjectStoreScheme::Http => Ok(opened(http(&url, settings)?, false)),
        ObjectStoreScheme::Local => {
            let store = directory(&url, settings)?;
            let prefix = Path::default();
            Ok(OpenObjectStore { store, prefix, supports_multipart: true, is_directory: true })
        }
        _ => Err(bad()),
    }
}

/// Checks the URL. Credentials in it would appear in logs.
pub(crate) fn parse_url(
    settings: &ObjectStorageSettings,
) -> Result<Url, ObjectStorageSettingsError> {
    if settings.concurrency == 0 {
        return Err(ObjectStorageSettingsError::Concurrency);
    }
    let shown = redact_url(&settings.url);
    let Ok(url) = Url::parse(&settings.url) else {
        return Err(ObjectStorageSettingsError::Url { url: shown });
    };
    let plain = url.username().is_empty() && url.password().is_none() && url.query().is_none();
    if !plain || url.fragment().is_some() {
        return Err(ObjectStorageSettingsError::CredentialsInUrl { url: shown });
    }
    Ok(url)
}

/// Makes the client of an HTTP cache.
pub(crate) fn open_http_client(
    url: &Url,
    settings: &ObjectStorageSettings,
) -> Result<StoreHttpClient, ObjectStorageSettingsError> {
    let client = StoreHttpClient::new(&http_options(url, settings)?, settings.timeouts());
    client.map_err(|error| open_error(&error, settings))
}

type OpenResult = Result<Arc<dyn ObjectStore>, ObjectStorageSettingsError>;

/// The options of the HTTP client, with the headers of each request.
fn http_options(
    url: &Url,
    settings: &ObjectStorageSettings,
) -> Result<ClientOptions, ObjectStorageSettingsError> {
    // The scheme of the URL says whether to use TLS.
    let mut client = ClientOptions::new().with_allow_http(url.scheme() == "http");
    let mut headers = HeaderMap::new();
    let options = settings.options.iter().map(|option| (option, true));
    for ((key, value), is_option) in options.chain(settings.headers.iter().map(|one| (one, false)))
    {
        if is_option && key != AUTHORIZATION_OPTION {
            client = client.with_config(parse_option::<ClientConfigKey>(key)?, value);
            continue;
        }
        let invalid = || ObjectStorageSettingsError::Store(format!("{key} is not a valid header"));
        let name = HeaderName::from_bytes(key.as_bytes()).map_err(|_| invalid())?;
        let mut value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| invalid())?;
        value.set_sensitive(true);
        headers.insert(name, value);
    }
    Ok(client.with_default_headers(headers))
}

/// The layout in which earlier versions used an HTTP cache.
fn http(url: &Url, settings: &ObjectStorageSettings) -> OpenResult {
    let builder = HttpBuilder::new()
        .with_url(url.origin().ascii_serialization())
        .with_client_options(http_options(url, settings)?)
        .with_retry(no_library_retries())
        .with_http_connector(connector(settings));
    Ok(Arc::new(builder.build().map_err(|error| open_error(&error, settings))?))
}

fn directory(url: &Url, settings: &ObjectStorageSettings) -> OpenResult {
    if let Some((key, _)) = settings.options.first() {
        return Err(ObjectStorageSettingsError::UnknownOption { key: key.clone() });
    }
    let no_path = |()| ObjectStorageSettingsError::Url { url: redact_url(url.as_str()) };
    let path = url.to_file_path().map_err(no_path)?;
    std::fs::create_dir_all(&path)
        .map_err(|error| ObjectStorageSettingsError::Store(error.to_string()))?;
    let store = LocalFileSystem::new_with_prefix(path);
    Ok(Arc::new(store.map_err(|error| open_error(&error, settings))?))
}

/// No retries by the library: the callers retry.
fn no_library_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, retry_timeout: Duration::ZERO, ..RetryConfig::default() }
}

const fn connector(settings: &ObjectStorageSettings) -> StoreConnector {
    StoreConnector(settings.timeouts())
}

/// Parses the name of an option. The library would ignore an unknown one.
fn parse_option<K: std::str::FromStr>(key: &str) -> Result<K, ObjectStorageSettingsError> {
    let unknown = |_| ObjectStorageSettingsError::UnknownOption { key: key.to_owned() };
    key.to_ascii_lowercase().parse().map_err(unknown)
}

fn open_error(
    error: &object_store::Error,
    settings: &ObjectStorageSettings,
) -> ObjectStorageSettingsError {
    let mut text = error.to_string();
    for (_, value) in settings.options.iter().filter(|(_, value)| value.len() >= SECRET_CHARS_MIN) {
        text = text.replace(value.as_str(), "…");
    }
    ObjectStorageSettingsError::Store(text)
}

/// The URL without secrets.
fn redact_url(url: &str) -> String {
    let Ok(mut url) = Url::parse(url) else { return "…".to_owned() };
    url.set_query(None);
    url.set_fragment(None);
    // Both fail only for URLs that can't have a user.
    let _cannot_have_one = (url.set_username(""), url.set_password(None));
    url.to_string()
}
