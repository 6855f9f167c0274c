import uuid

import pytest

import atoll


@pytest.fixture(scope="session")
def cluster():
    with atoll.dev(nodes=3) as cluster:
        yield cluster


@pytest.fixture
def db(cluster):
    with cluster.connect() as db:
        yield db


@pytest.fixture
def name():
    return "test-" + uuid.uuid4().hex[:12]


@pytest.fixture
def keys(db, name):
    """A new keyspace of two shards."""
    return db.create_keyspace(name, split=["m"])
