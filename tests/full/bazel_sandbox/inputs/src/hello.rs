//! A program and its test.

fn greeting(name: &str) -> String {
    format!("hello {name}")
}

fn main() {
    println!("{}", greeting("rust"));
}

#[test]
fn greets() {
    std::fs::write("written-by-the-test", greeting("test")).unwrap();
}
