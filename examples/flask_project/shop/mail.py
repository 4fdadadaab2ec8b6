import smtplib
from email.message import EmailMessage

from flask import current_app


def send_mail(to: str, subject: str, text: str) -> None:
    config = current_app.config
    message = EmailMessage()
    message["From"] = config["MAIL_FROM"]
    message["To"] = to
    message["Subject"] = subject
    message.set_content(text)
    if not config["SMTP_HOST"]:
        print(message, flush=True)
        return
    with smtplib.SMTP(config["SMTP_HOST"], config["SMTP_PORT"], timeout=20) as server:
        server.send_message(message)
