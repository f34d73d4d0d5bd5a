"""Starts MinIO in the cluster's network."""

from .common import attempt, run, start, wait_for
from .setup import CONTROL, Setup

ENDPOINT = f"http://{CONTROL}:9000"
KEY, SECRET, REGION, BUCKET = "testing", "testtest", "test", "ublkstor"
BUCKET_FILE = f"""endpoint = "{ENDPOINT}"
allow_plaintext = true
region = "{REGION}"
bucket = "{BUCKET}"
prefix = "test"
access_key_id = "{KEY}"
secret_access_key = "{SECRET}"
"""


def start_bucket(setup: Setup) -> None:
    settings = [f"MINIO_ROOT_USER={KEY}", f"MINIO_ROOT_PASSWORD={SECRET}", f"MINIO_SITE_REGION={REGION}"]
    settings += ["MINIO_CI_CD=1", "MINIO_UPDATE=off", "MINIO_CALLHOME_ENABLE=off", "MINIO_BROWSER=off"]
    server = ["minio", "server", "--quiet", "--address", ENDPOINT.removeprefix("http://"), "/run/minio"]
    start(setup.logs / "minio.log", "env", *settings, *server)
    curl = ["curl", "-fsS", "--aws-sigv4", f"aws:amz:{REGION}:s3", "--user", f"{KEY}:{SECRET}"]
    wait_for("the bucket", 120, lambda: attempt(lambda: run(*curl, "-X", "PUT", f"{ENDPOINT}/{BUCKET}")))
