//! The container images that actions of a cluster have used last. A new executor pulls those of its
//! pools at once, so that its first actions need not wait, or move to other executors.

use crate::{
    container_images::requested_image,
    offer::{Offer, pool_of},
};
use proto::reapi::Platform;
use std::collections::VecDeque;

/// Pairs of a pool and an image that the owner of the queue remembers.
const REMEMBERED_MAX: usize = 64;
/// One less than a registry's concurrent pulls, so that an action's own pull never waits for these.
const PULLED_MAX: usize = 2;

/// The platform of one run for each pool and image, newest first.
#[derive(Debug, Default)]
pub struct RecentImages(VecDeque<Platform>);

impl RecentImages {
    /// Records a run. It has started, so its image exists, and its caller may use that pool.
    pub fn add(&mut self, platform: &Platform) {
        let Some(image) = requested_image(platform) else { return };
        let pool = pool_of(platform);
        let is_same = |it: &Platform| requested_image(it) == Some(image) && pool_of(it) == pool;
        let known = self.0.iter().position(is_same).and_then(|position| self.0.remove(position));
        self.0.push_front(known.unwrap_or_else(|| platform.clone()));
        self.0.truncate(REMEMBERED_MAX);
    }

    pub fn platforms(&self) -> Vec<Platform> {
        self.0.iter().cloned().collect()
    }
}

/// The images that an executor should pull, of those in [`RecentImages::platforms`].
pub fn images_to_pull<'a>(offer: &Offer, recent: &'a [Platform]) -> Vec<&'a str> {
    let admitted = recent.iter().filter(|platform| offer.admit(platform).is_ok());
    let mut images = Vec::new();
    for image in admitted.filter_map(requested_image) {
        if images.len() < PULLED_MAX && offer.pulls(image) && !images.contains(&image) {
            images.push(image);
        }
    }
    images
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::{node::ExecutorOffer, reapi::platform::Property};

    #[test]
    fn an_executor_pulls_the_newest_images_of_its_pools() {
        let offer = Offer::decode(&ExecutorOffer {
            properties: vec!["pool=own".to_owned()],
            images: vec!["r.example/directory".to_owned()],
            image_registries: vec!["r.example".to_owned()],
            ..ExecutorOffer::default()
        });
        // The pool and the image of each run, oldest first.
        for (runs, expected) in [
            (&[("", "a"), ("", "b"), ("", "c")][..], &["c", "b"][..]),
            (&[("", "a"), ("", "b"), ("", "c"), ("", "a")], &["a", "c"]),
            (&[("", "a"), ("", "b"), ("own", "b")], &["b", "a"]),
            (&[("own", "a"), ("other", "b"), ("", "directory")], &["a"]),
        ] {
            let mut recent = RecentImages::default();
            for (pool, image) in runs {
                let image = format!("docker://r.example/{image}");
                let pairs = [("container-image", &*image), ("pool", pool)];
                let property = |(name, value): (&str, &str)| {
                    (!value.is_empty()).then(|| Property { name: name.into(), value: value.into() })
                };
                let properties = pairs.into_iter().filter_map(property).collect();
                recent.add(&Platform { properties });
            }
            let expected: Vec<_> = expected.iter().map(|it| format!("r.example/{it}")).collect();
            let platforms = recent.platforms();
            assert_eq!(images_to_pull(offer.as_ref().unwrap(), &platforms), expected, "{runs:?}");
        }
    }
}
