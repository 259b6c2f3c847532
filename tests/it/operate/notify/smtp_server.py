"""An SMTP server that wants TLS and a login: STARTTLS on port 587, TLS from the start on 465. Prints each mail as JSON."""

import email
import email.policy
import json
import ssl
import sys
import threading

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult


class Printer:
    async def handle_RCPT(self, server, session, envelope, address, options):
        if address.startswith("nobody@"):
            return f"550 5.1.1 <{address}>: no such user"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        if not session.authenticated:
            return "530 Authentication required"
        mail = email.message_from_bytes(envelope.content, policy=email.policy.strict)
        fields = {"ehlo": session.host_name, "to": envelope.rcpt_tos, "subject": mail["subject"], "text": mail.get_content()}
        print(json.dumps(fields), flush=True)
        return "250 OK"


def authenticate(server, session, envelope, mechanism, login):
    return AuthResult(success=(login.login, login.password) == (b"owner", b"hunter2/"), handled=False)


address, identity = sys.argv[1:]
tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
tls.load_cert_chain(identity)
common = {"hostname": address, "server_hostname": "mail.test", "authenticator": authenticate, "ready_timeout": 120}
Controller(Printer(), port=587, tls_context=tls, require_starttls=True, **common).start()
Controller(Printer(), port=465, ssl_context=tls, auth_require_tls=False, **common).start()
print("{}", flush=True)
threading.Event().wait()
