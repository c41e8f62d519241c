"""
Loads certificates and keys from PEM files into a TLS context, for clients and for ``zkcoord serve``.

OpenSSL's own errors name neither the file nor the cause, so this module examines the files to say what is wrong.
"""

import codecs
import re
import ssl

from zkcoord._runtime import settings
from zkcoord.errors import ConfigError


def load_authorities(context: ssl.SSLContext, ca: str) -> None:
    """
    Make `context` trust all certificates in the file `ca`.

    Raises:
        ConfigError: the file cannot be loaded, or OpenSSL would silently skip a part of it.
    """
    # `read_file` raises `ConfigError` if the file cannot be read. Its first argument names the setting in that error.
    data = settings.read_file("ca", ca)
    message_start = f"ca={ca!r} is not a PEM file with certificates: it"
    if flaw := _describe_flaw(data):
        raise ConfigError(f"{message_start} {flaw}")
    try:
        context.load_verify_locations(ca)
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"{message_start} {_describe_missing_line(data, 'CERTIFICATE') or f'is damaged ({error})'}"
        ) from error


def load_identity(context: ssl.SSLContext, certfile: str, keyfile: str, password: str | None) -> None:
    """
    Load a certificate and its private key into `context`; raise `ConfigError` if that fails.

    If the key is encrypted and `password` is None, OpenSSL asks for the password on the terminal.
    """
    certificate = settings.read_file("certfile", certfile)
    key = settings.read_file("keyfile", keyfile)
    if isinstance(password, str):
        password = password.rstrip("\r\n")  # it may have been read from a file
    try:
        context.load_cert_chain(certfile, keyfile, password)
        return
    except (OSError, ValueError, TypeError) as error:
        problem = getattr(error, "strerror", None) or type(error).__name__
    message = f"certfile={certfile!r} and keyfile={keyfile!r} are not PEM files that belong together"
    for name, data, label in (("certfile", certificate, "CERTIFICATE"), ("keyfile", key, "PRIVATE KEY")):
        if flaw := _describe_flaw(data) or _describe_missing_line(data, label):
            raise ConfigError(f"{message}: {name} {flaw}")
    if b"ENCRYPTED" in key:
        message += ", or keyfile_password does not match"
        # Stray characters are what an env-file or an editor has left in the value, such as a quote or a space.
        if isinstance(password, str) and (stray := settings.describe_stray_characters(password)):
            message += f" (it has {stray})"
    raise ConfigError(f"{message}: {problem}")


def _describe_missing_line(data: bytes, label: str) -> str:
    """Describe which BEGIN or END line for `label`, such as ``CERTIFICATE``, the data lacks; empty if it has both."""
    for boundary in ("BEGIN", "END"):
        if not re.search(f"-----{boundary} [A-Z ]*{label}-----".encode(), data):
            return f"has no line -----{boundary} {label}-----"
    return ""


def _describe_flaw(data: bytes) -> str:
    """Describe what keeps OpenSSL from reading all of a PEM file's data; empty if no known flaw is found."""
    data = re.sub(rb"(?m)^[ \t]*#[^\r\n]*", b"#", data.removeprefix(codecs.BOM_UTF8))  # comments do no harm
    for pattern, description in (
        (rb"\A\s*\Z", "is empty"),
        (rb"\A(\xff\xfe|\xfe\xff)|-\0-\0", "is saved as UTF-16: save it as UTF-8"),
        (rb"\0|\A\x30[\x81\x82]", "is binary, such as DER, PKCS#12 or JKS: convert it to PEM"),
        (codecs.BOM_UTF8, "has a byte order mark (BOM) inside: remove it"),
        (rb"-----\\[rn]", "has \\n in place of its line breaks"),
        (rb"\r[^\r\n]", "has carriage returns (CR) as line ends"),
        (rb"[\"']-----BEGIN", "has quotes around its text"),
        (rb"(?m)^[ \t]+-----(BEGIN|END)", "is indented: remove the spaces before its lines"),
        (rb"(?m)^[^#\n].*-----(BEGIN|END)", "lacks a line break before a -----BEGIN or -----END"),
        (
            rb"-----(BEGIN[^-]*(-----[^-]*)?|END.*)(\xc2\xa0|\xe2\x80\x8b)",
            "has no-break or zero-width spaces",
        ),
        (rb"-----BEGIN PKCS7", "has a part in PKCS#7: convert it with `openssl pkcs7 -print_certs`"),
        (rb"-----BEGIN[^-]*-----[^-:]*\n\s*\n", "has blank lines between BEGIN and END"),
    ):
        if re.search(pattern, data):
            return description
    # Count the intact BEGIN lines. OpenSSL silently skips a part whose BEGIN line it does not recognize.
    begin_lines = re.findall(rb"(?m)^-----BEGIN [A-Z0-9 #]+-----\s*?$", data)
    if len(begin_lines) < len(re.findall(rb"-----END|END CERTIFICATE", data)):
        return "has an -----END whose line -----BEGIN is missing or damaged"
    return ""
