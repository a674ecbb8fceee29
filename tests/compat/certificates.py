"""Serves etcdctl and gRPC's C core with certificates from OpenSSL, as a secured etcd has them."""

import json
import ssl
import urllib.request

import grpc

from harness import TIMEOUT, Etcdctl, assert_equal, command, fails_with, wait_for
from launcher import Holdfast

RSA = ["genrsa", "-traditional", "2048"]
P384 = ["ecparam", "-genkey", "-name", "secp384r1"]
CA = "basicConstraints=critical,CA:TRUE\nkeyUsage=critical,keyCertSign"
CLIENT = "keyUsage=critical,digitalSignature,keyEncipherment\nextendedKeyUsage=clientAuth"


def issue(directory, name, issuer, key_type, extensions=None, common_name=None):
    """Returns the paths of a new certificate and its key."""
    cert, key, config = (directory / f"{name}.{suffix}" for suffix in ("crt", "key", "cnf"))
    key.write_text(command("openssl", *key_type))
    subject = f"/O=system:masters/CN={common_name or name}"
    request = command("openssl", "req", "-new", "-key", key, "-subj", subject)
    flags = ["-CA", issuer[0], "-CAkey", issuer[1]] if issuer else ["-signkey", key]
    # Without extensions, OpenSSL before 3.2 creates a certificate of version 1.
    if extensions:
        config.write_text(extensions)
        flags += ["-extfile", config]
    cert.write_text(command("openssl", "x509", "-req", *flags, input=request))
    return cert, key


def check_address_list(urls, ca, cert, key):
    """Uses the channel option that docs/guide/etcd.md gives for several addresses."""
    target = "ipv4:" + ",".join(url.removeprefix("https://") for url in urls)
    credentials = grpc.ssl_channel_credentials(*(path.read_bytes() for path in (ca, key, cert)))
    options = [("grpc.default_authority", "kv.example.com"), ("grpc.enable_http_proxy", 0)]
    with grpc.secure_channel(target, credentials, options, grpc.Compression.Gzip) as channel:
        # The key `g` and a compressible value of 128 bytes.
        put = b"\x0a\x01g\x12\x80\x01" + b"v" * 128
        channel.unary_unary("/etcdserverpb.KV/Put")(put, timeout=TIMEOUT)


def run(sandbox, _options):
    directory = sandbox.directory
    root = issue(directory, "root", None, RSA, CA)
    issuing = issue(directory, "issuing", root, P384, CA)
    names = "subjectAltName=IP:127.0.0.1,DNS:kv.example.com"
    chain, server_key = issue(directory, "server", issuing, RSA, names)
    chain.write_text(issuing[0].read_text() + chain.read_text())

    cluster = Holdfast(sandbox, tls=True, client_tls=(root[0], chain, server_key))
    routers = cluster.urls

    # The cluster's own tools, with the admin certificate.
    cli = cluster.cli
    token = cli("token", "create", "--name=root", "--role=admin").strip()
    cli("token", "create", "--name=app", "--certificate=app", "--role=read-write")
    cli("kv", "put", "key", "value")
    cli("backup", "create", f"file://{directory}/backup")
    for ca in cluster.ca, root[0]:
        cli("probe", routers[0], f"--ca={ca}")
    console = urllib.request.Request(f"{cluster.admin_urls[0]}/router/v1/kv/key")
    console.add_header("authorization", f"Bearer {token}")
    context = ssl.create_default_context(cafile=cluster.ca)
    # With `--client-ca`, the browser needs a certificate too. Its rights come from the token.
    context.load_cert_chain(*cluster.certificate("create-client", "browser"))
    wait_for("the console's proxy", lambda: urllib.request.urlopen(console, context=context).read())

    def etcdctl(cert, key):
        return Etcdctl(routers, f"--cacert={root[0]}", f"--cert={cert}", f"--key={key}")

    kinds = [("v1", RSA, None), ("ec", P384, CLIENT), ("rsa", RSA, CLIENT)]
    for name, key_type, extensions in kinds:
        cert, key = issue(directory, name, root, key_type, extensions, "app")
        wait_for(f"a put with {name}", lambda: etcdctl(cert, key)("put", "key", name))
        assert_equal(cli("kv", "get", "key", f"--cert={cert}", f"--cert-key={key}"), name)
    check_address_list(routers, root[0], cert, key)
    assert_equal(cli("kv", "get", "g"), "v" * 128)

    shown = json.loads(cli("cert", "show", cluster.pki / "admin.pem", "--output=json"))
    forged = issue(directory, "admin", root, RSA, f"subjectAltName=URI:{shown[0]['names'][0]}")
    with fails_with("etcdserver:"):
        etcdctl(*forged)("get", "key")
    with fails_with("permission denied"):
        etcdctl(cert, key)("defrag")
