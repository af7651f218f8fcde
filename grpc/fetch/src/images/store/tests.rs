//! Tests of the accounting, eviction and recovery of images and layers.

use super::*;
use crate::images::unpack::UnpackError;

fn open(directory: &Path, bytes_max: u64) -> Arc<ImageStore> {
    Arc::new(
        ImageStore::open(
            cache::StateDisk::new(directory).current(),
            directory.to_owned(),
            bytes_max,
        )
        .unwrap(),
    )
}

fn digest(name: char) -> String {
    format!("sha256:{}", name.to_string().repeat(64))
}

fn add_layer(
    store: &Arc<ImageStore>,
    name: char,
    size: &ImageSize,
) -> Result<Arc<Layer>, UnpackError> {
    let mut layer = Staging::create(store, size.clone())?;
    layer.reserve(30)?;
    Ok(layer.complete_layer(&digest(name))?)
}

/// Adds an image of 1 byte. Each character of `layers` names a layer of 30 bytes.
fn add(store: &Arc<ImageStore>, name: char, layers: &str) -> Result<Arc<LocalImage>, UnpackError> {
    let size = ImageSize::default();
    let layer =
        |name| store.find_layer(&digest(name)).map_or_else(|| add_layer(store, name, &size), Ok);
    let layers = layers.chars().map(layer).collect::<Result<_, _>>()?;
    let mut image = Staging::create(store, size)?;
    image.create_root()?;
    image.reserve(1)?;
    Ok(image.complete_image(&digest(name), layers, ProcessConfig::default())?)
}

/// The names of the directories on disk, and the bytes that the store counts.
fn contents(store: &ImageStore) -> (String, u64) {
    let entries = fs::read_dir(&store.directory).unwrap().map(|entry| entry.unwrap());
    let names = entries.filter(|entry| entry.path().is_dir()).map(|entry| {
        entry.file_name().to_str().unwrap().trim_start_matches("layer-").chars().next().unwrap()
    });
    let mut names: Vec<_> = names.collect();
    names.sort_unstable();
    (names.into_iter().collect(), store.state.lock().bytes)
}

#[test]
fn a_shared_layer_counts_once_and_stays_until_its_last_image_is_evicted() {
    let place = tempfile::tempdir().unwrap();
    let store = open(place.path(), 100);
    add(&store, 'a', "01").unwrap();
    add(&store, 'b', "02").unwrap();
    assert_eq!(contents(&store), ("012ab".to_owned(), 92));
    assert!(store.find(&digest('a')).is_some());
    add(&store, 'c', "3").unwrap();
    assert_eq!(contents(&store), ("013ac".to_owned(), 92));
    add(&store, 'd', "456").unwrap();
    assert_eq!(contents(&store), ("456d".to_owned(), 91));
}

#[test]
fn an_image_that_an_action_holds_is_not_evicted() {
    let place = tempfile::tempdir().unwrap();
    let store = open(place.path(), 100);
    let held = add(&store, 'a', "01").unwrap();
    assert!(matches!(add(&store, 'b', "23"), Err(UnpackError::OthersInUse)));
    // The complete layer stays for the next attempt.
    assert_eq!(contents(&store), ("012a".to_owned(), 91));
    drop(held);
    add(&store, 'b', "23").unwrap();
    assert!(store.find(&digest('a')).is_none());
    assert!(matches!(add(&store, 'c', "4567"), Err(UnpackError::NoRoom(_))));
    assert_eq!(contents(&store), ("456".to_owned(), 90));
}

#[test]
fn the_second_copy_of_a_layer_or_an_image_is_discarded() {
    let place = tempfile::tempdir().unwrap();
    let store = open(place.path(), 100);
    let first = add(&store, 'a', "0").unwrap();
    add_layer(&store, '0', &ImageSize::default()).unwrap();
    assert_eq!(add(&store, 'a', "0").unwrap(), first);
    assert_eq!(contents(&store), ("0a".to_owned(), 31));
}

#[test]
fn a_restart_keeps_complete_images_with_their_layers_and_tags() {
    let place = tempfile::tempdir().unwrap();
    let store = open(place.path(), 200);
    let first = add(&store, 'a', "01").unwrap().root.clone();
    add(&store, 'b', "02").unwrap();
    add(&store, 'c', "03").unwrap();
    store.set_tag("tag", &digest('a'));
    fs::remove_dir(&store.find_layer(&digest('3')).unwrap().directory).unwrap();
    add_layer(&store, '4', &ImageSize::default()).unwrap();
    std::mem::forget(Staging::create(&store, ImageSize::default()).unwrap());
    fs::create_dir_all(place.path().join("old-1/rootfs")).unwrap();
    let store = open(place.path(), 200);
    assert_eq!(contents(&store), ("012ab".to_owned(), 92));
    assert_eq!(store.find_by_tag("tag").unwrap().image.root, first);
    // With a lower limit the older image is evicted. Both may have been written in the same tick.
    File::open(first.parent().unwrap()).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    let store = open(place.path(), 70);
    assert_eq!(contents(&store), ("02b".to_owned(), 61));
    assert!(store.find_by_tag("tag").is_none());
}

#[test]
fn an_image_of_an_earlier_version_stays_held_when_it_gets_its_configuration() {
    let place = tempfile::tempdir().unwrap();
    let directory = place.path().join(format!("{}-1", "a".repeat(64)));
    fs::create_dir_all(directory.join("rootfs")).unwrap();
    fs::write(directory.join("size"), "80").unwrap();
    let store = open(place.path(), 100);
    let held = store.find(&digest('a')).unwrap();
    assert!(!held.has_config);
    store.add_config(&held.image, ProcessConfig::default()).unwrap();
    assert!(matches!(add(&store, 'b', "0"), Err(UnpackError::OthersInUse)));
    let store = open(place.path(), 100);
    assert!(store.find(&digest('a')).unwrap().has_config);
    assert_eq!(contents(&store), ("a".to_owned(), 80));
}
