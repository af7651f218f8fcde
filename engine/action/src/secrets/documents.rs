//! Parses a secret that is a JSON, YAML, TOML or XML document, and lists its texts by their names.

use crate::secrets::names::{is_describing_name, is_secret_name};
use quick_xml::{
    Reader,
    escape::unescape,
    events::{BytesStart, Event},
};
use serde_json::Value;

/// In an entry such as `{name: DB_PASSWORD, value: …}`, one of these fields has the name.
const NAME_FIELDS: [&str; 2] = ["name", "key"];
/// The fields and elements that take the name of their entry.
const VALUE_FIELDS: [&str; 3] = ["value", "string", "data"];
/// The name of the credentials in a Kubernetes Secret, whatever their keys.
const SECRET_DATA: &str = "Kubernetes Secret";

/// Each text of the document with its name. Empty if the value is no such document.
pub(super) fn named_texts(value: &str) -> Vec<(String, String)> {
    let mut texts = Vec::new();
    // XML may also be a part of another format, such as a script.
    if value.contains("</") {
        add_elements(value, &mut texts);
    }
    if value.starts_with('<') {
        // YAML would take a line with a colon for a field.
        return texts;
    }
    let json = serde_json::from_str(value).ok();
    let documents = json.or_else(|| toml::from_str(value).ok()).map(|document| vec![document]);
    let documents: Option<Vec<Value>> =
        documents.or_else(|| serde_saphyr::from_multiple(value).ok());
    let is_structured = |document: &&Value| document.is_object() || document.is_array();
    for document in documents.iter().flatten().filter(is_structured) {
        add_fields("", document, false, &mut texts);
    }
    texts
}

/// `is_item`: whether the value is in a list. The parsers have limited the depth.
fn add_fields(name: &str, value: &Value, is_item: bool, texts: &mut Vec<(String, String)>) {
    match value {
        Value::Object(fields) => {
            let entry = NAME_FIELDS.iter().find_map(|field| fields.get(*field)?.as_str());
            let entry = entry.filter(|_| fields.contains_key(VALUE_FIELDS[0]));
            let has_entry_name = entry.is_some() || is_item || name.ends_with("KeyRef");
            let is_token_list = name != SECRET_DATA && is_secret_name(name);
            let is_secret_object = fields.get("kind").is_some_and(|kind| kind == "Secret");
            for (field, value) in fields {
                let name = match field.as_str() {
                    "data" | "stringData" if is_secret_object => SECRET_DATA,
                    _ if name == SECRET_DATA && is_credential(field, value) => name,
                    // Composer lists its tokens by host.
                    _ if field.contains('.') && value.is_string() && is_token_list => name,
                    "value" => entry.unwrap_or(name),
                    // A word such as `dedicated` is the entry's name. Other keys may be secret.
                    "key" if has_entry_name && value.as_str().is_some_and(is_identifier) => "",
                    _ if name == "passwords" && entry.is_none() => name,
                    field => field,
                };
                add_fields(name, value, false, texts);
            }
        }
        Value::Array(items) => items.iter().for_each(|item| add_fields(name, item, true, texts)),
        Value::String(text) => texts.push((name.to_owned(), text.clone())),
        Value::Number(number) => texts.push((name.to_owned(), number.to_string())),
        _ => {}
    }
}

/// Whether a value in a Kubernetes Secret is secret as a whole. A file is divided like any other.
fn is_credential(key: &str, value: &Value) -> bool {
    !is_describing_name(key) && value.as_str().is_none_or(|text| !text.trim().contains('\n'))
}

pub(super) fn is_identifier(text: &str) -> bool {
    text.chars().all(|char| char.is_ascii_alphabetic() || "-./_".contains(char))
}

/// Adds the elements without children. After an error, a new reader starts at the next tag.
fn add_elements(mut xml: &str, texts: &mut Vec<(String, String)>) {
    let mut reader = Reader::from_str(xml);
    let mut entry = String::new();
    loop {
        let start = reader.buffer_position() as usize;
        let element = match reader.read_event() {
            Ok(Event::Start(element)) if !element.contains('<') => element,
            Ok(Event::Eof) => break,
            Ok(Event::Start(_)) | Err(_) => {
                let tag = xml.bytes().skip(start + 1).position(|byte| byte == b'<');
                xml = tag.map_or("", |tag| &xml[start + 1 + tag..]);
                reader = Reader::from_str(xml);
                continue;
            }
            Ok(_) => continue,
        };
        let rest = xml.get(reader.buffer_position() as usize..).unwrap_or_default();
        let Some(text) = leaf_text(rest) else { continue };
        let tag = element.local_name().as_ref().to_owned();
        if NAME_FIELDS.contains(&&*tag) {
            entry = text;
            continue;
        }
        let entry = std::mem::take(&mut entry);
        let name = if VALUE_FIELDS.contains(&&*tag) { entry } else { tag };
        texts.extend(name_attribute(&element).map(|name| (name, text.clone())));
        texts.push((name, text));
    }
}

fn name_attribute(element: &BytesStart<'_>) -> Option<String> {
    let attribute = NAME_FIELDS.iter().find_map(|name| element.try_get_attribute(name).ok()?)?;
    Some(attribute.value.into_owned())
}

/// The text of the element whose content begins `rest`; `None` if it has children.
fn leaf_text(rest: &str) -> Option<String> {
    if let Some(section) = rest.trim_start().strip_prefix("<![CDATA[") {
        return Some(section.split("]]>").next()?.to_owned());
    }
    let (text, after) = rest.split_once('<')?;
    after.starts_with('/').then(|| unescape_xml(text))
}

/// A malformed entity leaves the text unchanged.
pub(super) fn unescape_xml(text: &str) -> String {
    unescape(text).unwrap_or(text.into()).into_owned()
}
