"""HTTP and SMTP servers that record what they receive, with and without TLS.

Usage: receivers.py HOST PASSWORD, in a directory with cert.pem and key.pem. Each request or mail is appended as a line
of JSON to the file `received.NAME`. NAME is the first segment of the path, or the local part of the recipient.
"""

import email.policy
import http.server
import json
import os
import ssl
import sys
import threading

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult

HOST, PASSWORD = sys.argv[1:]
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
TLS.load_cert_chain("cert.pem", "key.pem")


def record(name, content):
    with open(f"received.{name}", "a") as file:
        file.write(json.dumps(content) + "\n")


class Http(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        name = self.path.split("/")[1]
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        if name == "hang":
            threading.Event().wait()
        elif name == "moved":
            self.send_response(307)
            self.send_header("location", "/target")
        elif os.path.exists(f"broken.{name}"):
            # The response repeats the secret path, as those of many servers do.
            return self.send_error(500, self.path)
        else:
            record(name, json.loads(body) if self.headers["content-type"] == "application/json" else self.command)
            self.send_response(204)
        self.end_headers()

    do_GET = do_POST


class Mail:
    async def handle_DATA(self, server, session, envelope):
        mail = email.message_from_bytes(envelope.content, policy=email.policy.default)
        for recipient in envelope.rcpt_tos:
            record(recipient.split("@")[0], {"subject": mail["subject"], "text": mail.get_content()})
        return "250 OK"


def authenticate(server, session, envelope, mechanism, login):
    if login.password.decode() == PASSWORD:
        return AuthResult(success=True)
    return AuthResult(success=False, handled=False, message=f"535 {login.password.decode()} is wrong")


for port in (8080, 8443):
    server = http.server.ThreadingHTTPServer((HOST, port), Http)
    if port == 8443:
        server.socket = TLS.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever).start()

for port, options in [
    (2525, {}),
    (2465, {"ssl_context": TLS}),
    (2587, {"tls_context": TLS, "require_starttls": True, "auth_required": True, "authenticator": authenticate}),
]:
    Controller(Mail(), hostname=HOST, port=port, server_hostname="mail", ready_timeout=60, **options).start()

record("ready", True)
threading.Event().wait()
