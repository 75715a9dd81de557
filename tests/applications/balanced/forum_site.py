"""Configures FlaskBB. As a script, it creates app.db with six users and three topics."""
import os

from flaskbb import create_app
from flaskbb.extensions import db
from flaskbb.forum.models import Forum, Post, Topic
from flaskbb.utils import populate
from werkzeug.security import generate_password_hash


class Config:
    SQLALCHEMY_DATABASE_URI = f"sqlite:///{os.path.abspath('app.db')}"
    WHOOSHEE_DIR = os.path.abspath("search")
    USE_DEFAULT_LOGGING = False
    # All visitors have the same address.
    RATELIMIT_ENABLED = False


application = create_app(Config, instance_path=os.getcwd())

if __name__ == "__main__":
    with application.app_context():
        populate.create_latest_db()
        populate.create_default_groups()
        populate.create_default_settings()
        for number in range(6):
            user = populate.create_user(f"visitor{number}", "password", f"visitor{number}@example.org", "member")
            user._password = generate_password_hash("password", "pbkdf2:sha256:1")
        populate.create_welcome_forum()
        for title in ["Second", "Third"]:
            Topic(title=title).save(user=user, forum=db.session.get(Forum, 1), post=Post(content=title))
