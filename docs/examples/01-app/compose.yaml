# Tutorial, chapter 1: an application that is built from this folder.
services:
  web:
    build: .
    ports: ["8000:8080"]
