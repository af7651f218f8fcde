//! Splits blobs into requests of limited size.

/// Blobs in one request. Their digests take space too, about 80 bytes each.
const REQUEST_BLOBS_MAX: usize = 4000;

/// Splits items into batches of up to `bytes_max` bytes each, and keeps their order. An item that
/// is larger than that gets a batch of its own.
pub fn split_into_batches<T>(
    items: impl IntoIterator<Item = T>,
    size: impl Fn(&T) -> u64,
    bytes_max: u64,
) -> Vec<Vec<T>> {
    let mut batches: Vec<Vec<T>> = Vec::new();
    let mut free_bytes = 0;
    for item in items {
        let size = size(&item);
        match batches.last_mut() {
            Some(batch) if size <= free_bytes && batch.len() < REQUEST_BLOBS_MAX => {
                batch.push(item);
            }
            _ => {
                free_bytes = bytes_max;
                batches.push(vec![item]);
            }
        }
        free_bytes = free_bytes.saturating_sub(size);
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_item_is_in_one_batch_and_no_batch_is_too_large() {
        for (sizes, expected) in [
            (vec![], vec![]),
            (vec![3], vec![vec![3]]),
            (vec![30], vec![vec![30]]),
            (vec![3, 7, 1], vec![vec![3, 7], vec![1]]),
            (vec![11, 1, 9, 1], vec![vec![11], vec![1, 9], vec![1]]),
            (vec![u64::MAX, u64::MAX, 1], vec![vec![u64::MAX], vec![u64::MAX], vec![1]]),
        ] {
            assert_eq!(split_into_batches(sizes, |&size| size, 10), expected);
        }
        let many = split_into_batches(vec![0; REQUEST_BLOBS_MAX + 1], |_| 0, 10);
        assert_eq!(many.iter().map(Vec::len).collect::<Vec<_>>(), [REQUEST_BLOBS_MAX, 1]);
    }
}
