use std::collections::BTreeMap;
use std::sync::Mutex;

use atoll_fs::objects::{Object, SeekRead, Upload};

use super::*;

const FOLDER: &str = "s3://lake/out";

#[derive(Default, Debug)]
struct Memory(Mutex<BTreeMap<String, Vec<u8>>>);

impl ObjectStore for Memory {
    fn list(&self, _: &str) -> Box<dyn Iterator<Item = io::Result<Object>>> {
        let urls: Vec<String> = self.0.lock().unwrap().keys().cloned().collect();
        Box::new(urls.into_iter().map(|url| Ok(Object { url, len: 1, version: 0 })))
    }

    fn find(&self, _: &str) -> io::Result<Option<Object>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn open(&self, _: &Object) -> io::Result<Box<dyn SeekRead>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn upload(&self, _: &str) -> io::Result<Box<dyn Upload>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn upload_unless_changed(&self, url: &str) -> io::Result<Box<dyn Upload>> {
        self.upload(url)
    }

    fn put_if_absent(&self, url: &str, content: &[u8]) -> io::Result<()> {
        self.0.lock().unwrap().entry(url.to_owned()).or_insert_with(|| content.to_vec());
        Ok(())
    }

    fn delete(&self, url: &str) -> io::Result<()> {
        self.0.lock().unwrap().remove(url);
        Ok(())
    }

    fn get(&self, url: &str) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.lock().unwrap().get(url).cloned())
    }

    fn put(&self, url: &str, content: &mut dyn Read) -> io::Result<()> {
        let content = io::read_to_string(content)?;
        self.0.lock().unwrap().insert(url.to_owned(), content.into());
        Ok(())
    }
}

fn write(output: ObjectOutput<'_>, job: &str, parts: usize) {
    output.reserve(job).unwrap();
    output.remove_parts_from(parts).unwrap();
    (0..parts).for_each(|part| output.upload(part, job.as_bytes(), &Progress::default()).unwrap());
}

#[test]
fn the_folder_of_a_failed_job_is_taken_over_without_its_parts() {
    let (store, failed) = (Memory::default(), ["first".to_owned()]);
    let output = ObjectOutput::new(&store, FOLDER);
    write(output, "first", 3);
    assert!(output.reserve("second").unwrap_err().to_string().contains("first has not finished"));
    let output = output.with_failed_jobs(&failed);
    write(output, "second", 2);
    assert!(output.check().is_err());
    output.give_up("second").unwrap();
    write(ObjectOutput::new(&store, FOLDER), "third", 1);
    output.publish("").unwrap();
    assert_eq!(output.names().map(Result::unwrap).collect::<Vec<_>>(), [SUCCESS, "part-00000"]);
    assert_eq!(output.read("part-00000").unwrap().unwrap(), "third");
}

#[test]
fn only_one_job_takes_a_folder_over() {
    let (store, failed) = (Memory::default(), ["first".to_owned()]);
    let output = ObjectOutput::new(&store, FOLDER).with_failed_jobs(&failed);
    write(output, "first", 1);
    // The second job has got as far as its claim.
    output.create(&format!("{STARTED}-after-{:08x}", crc32c(b"first")), "second").unwrap();
    assert!(output.reserve("third").unwrap_err().to_string().contains("another job writes"));
    output.reserve("second").unwrap();
    // The third job read the owner before that.
    output.take_over("first", "third").unwrap();
    assert_eq!(output.read(STARTED).unwrap().unwrap(), "second");
}

#[test]
fn a_folder_with_other_objects_is_not_taken_over() {
    for name in [SUCCESS, "notes.txt", "part-00000.csv"] {
        let (store, failed) = (Memory::default(), ["first".to_owned()]);
        let output = ObjectOutput::new(&store, FOLDER).with_failed_jobs(&failed);
        write(output, "first", 1);
        output.create(name, "").unwrap();
        assert!(output.reserve("second").unwrap_err().to_string().ends_with(name));
    }
}
