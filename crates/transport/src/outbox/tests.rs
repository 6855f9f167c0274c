use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};

use super::*;

async fn connection() -> (Arc<SharedStream>, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    (Arc::new(SharedStream::plain(near)), listener.accept().await.unwrap().0)
}

fn append(outbox: &Outbox, bytes: &[u8]) -> Appended {
    outbox.append(bytes.len(), |buffer| buffer.extend_from_slice(bytes))
}

#[tokio::test]
async fn bytes_of_many_writers_arrive_whole_and_in_order() {
    let outbox = Arc::new(Outbox::new(Arc::default()));
    assert_eq!(append(&outbox, b"x"), Appended::Closed);
    let (near, mut far) = connection().await;
    outbox.connected(near, vec![0; 8]);
    let (writers, each) = (3_u32, 20_000_u32);
    let write = |writer: u32| {
        let outbox = outbox.clone();
        std::thread::spawn(move || {
            for number in 0..each {
                let words = [writer.to_le_bytes(), number.to_le_bytes()].concat();
                if append(&outbox, &words) == Appended::First {
                    outbox.flush();
                }
            }
        })
    };
    let threads: Vec<_> = (1..=writers).map(write).collect();
    let read = async {
        let mut next = vec![0; writers as usize + 1];
        for _ in 0..=writers * each {
            let (writer, number) = (far.read_u32_le().await?, far.read_u32_le().await?);
            assert_eq!(number, next[writer as usize]);
            next[writer as usize] += 1;
        }
        assert_eq!(next[1..], vec![each; writers as usize]);
        io::Result::Ok(())
    };
    tokio::select! {
        read = read => read.unwrap(),
        error = outbox.carry() => panic!("{error}"),
    }
    threads.into_iter().for_each(|thread| thread.join().unwrap());
}

#[tokio::test]
async fn full_buffer_refuses_and_has_space_once_it_is_read() {
    let limits = OutboxLimits { one_bytes_max: 1 << 20, all_bytes_max: 3 << 19 };
    let all = Arc::new(Buffered::new(limits));
    let (first, second) = (Outbox::new(all.clone()), Outbox::new(all.clone()));
    let ((near, mut far), (other, _other_far)) = (connection().await, connection().await);
    first.connected(near, Vec::new());
    second.connected(other, Vec::new());
    let fill = |outbox: &Outbox| {
        let mut taken = 0;
        while append(outbox, &[7; 10_000]) != Appended::Full {
            outbox.flush();
            taken += 10_000;
        }
        taken
    };
    let sent = fill(&first);
    assert!(first.flush() >= Fill::High);
    fill(&second);
    let both = all.bytes();
    assert!((limits.all_bytes_max - 20_000..=limits.all_bytes_max).contains(&both), "{both}");
    assert_eq!(append(&second, &[7; 10_000]), Appended::Full, "because of both together");
    first.append_always(|buffer| buffer.resize(buffer.len() + (1 << 20), 7));
    assert_eq!(first.flush(), Fill::Full);
    let total = sent + (1 << 20);
    let read = async {
        let mut received = vec![0; total];
        far.read_exact(&mut received).await.unwrap();
        first.has_space().await;
    };
    tokio::select! {
        () = read => {}
        error = first.carry() => panic!("{error}"),
    }
    assert_eq!(first.flush(), Fill::Low);
    second.disconnected();
    assert_eq!(all.bytes(), 0, "nothing waits any more");
}

#[test]
fn two_users_leave_buffers_to_a_third() {
    const MIB: usize = 1 << 20;
    let all = Buffered::default();
    // Fills buffers of 1 MiB until the user is refused.
    let fill = |user: &str| {
        let buffers = std::iter::from_fn(|| {
            let mut held = Held::default();
            all.assign(&mut held, Some(user));
            if !all.fits(&held, 0, MIB) {
                return None;
            }
            all.hold(&mut held, MIB);
            Some(held)
        });
        buffers.collect::<Vec<Held>>()
    };
    let mut first = fill("a");
    assert_eq!(all.fill(&first[0], MIB), Fill::Full);
    assert!(all.fits(&first[0], 0, FREE_BYTES));
    let mut of_root = Held::default();
    all.assign(&mut of_root, None);
    assert_eq!(all.fill(&of_root, MIB), Fill::Low, "one user slows no other buffer");
    let (second, third) = (fill("b"), fill("c"));
    assert_eq!([first.len(), second.len(), third.len()], [128, 115, 11]);

    for held in &mut first {
        all.assign(held, None);
    }
    assert_eq!(all.bytes(), 254 * MIB);
    assert_eq!(all.bytes.share(Holder::user(Some("a"))).own, 0);
}

#[tokio::test]
async fn drain_finishes_a_cancelled_write() {
    let outbox = Outbox::new(Arc::default());
    let (near, mut far) = connection().await;
    outbox.connected(near, Vec::new());
    let size = 20 << 20;
    outbox.append_always(|buffer| buffer.extend((0..size).map(|at: usize| (at % 251) as u8)));
    tokio::select! {
        biased;
        error = outbox.carry() => panic!("{error}"),
        () = tokio::task::yield_now() => {}
    }
    assert!(outbox.flush() >= Fill::Low);
    let mut received = vec![0; size];
    let (drained, read) = tokio::join!(outbox.drain(), far.read_exact(&mut received));
    drained.unwrap();
    read.unwrap();
    assert!(received.iter().enumerate().all(|(at, byte)| *byte == (at % 251) as u8));
}
